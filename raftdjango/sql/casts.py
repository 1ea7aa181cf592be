"""Finds out where SQLite converts values to numbers in an expression that Django has written.

Django puts casts around decimal values and calculations. The log's format has no casts, and
versions of SQLite convert texts to different floats. So the worker removes the casts and converts
the parameters itself before it sends an UPDATE or DELETE with its condition.
"""

from __future__ import annotations

from raftdjango.sql.determinism import ARITHMETIC
from raftdjango.sql.tokenizer import Token, TokenKind, tokenize

BY_COLUMN = "by column"
"""The conversion of a parameter that is stored in a column or compared with one."""
_NAME = "name"
_IN_ARITHMETIC = ARITHMETIC | {_NAME, "?", "(", ")", "."}
_BEFORE_COMPARISON = frozenset({"", "(", "AND", "OR", "WHEN"})
_AFTER_COMPARISON = frozenset({"", ")", "AND", "OR", "THEN"})


def without_casts(sql: str) -> str:
    """Remove the casts from `CAST(? AS NUMERIC)`, `CAST(? AS REAL)` and `CAST((...) AS NUMERIC)`.

    They are replaced with spaces, so that all other tokens keep their offsets.
    """
    if "CAST" not in sql:
        return sql
    tokens = list(tokenize(sql))
    shapes, text = list(map(_shape, tokens)), list(sql)

    def replace(first: int, last: int, new: str) -> None:
        start, end = tokens[first].start, tokens[last].end
        text[start:end] = new.ljust(end - start)

    for at in range(len(tokens)):
        match shapes[at : at + 6]:
            case ["CAST", "(", "?", "AS", "NUMERIC" | "REAL", ")"]:
                replace(at, at + 5, "?")
            case ["CAST", "(", "(", *_]:
                replace(at, at, "")
            case ["AS", "NUMERIC", ")", *_]:
                replace(at, at + 1, "")
    return "".join(text)


def parameter_conversions(sql: str) -> tuple[str, ...]:
    """Return how SQLite converts each `?` of an assigned value or a condition.

    Each item is the type that the parameter is cast to, `BY_COLUMN`, or "" if that is not known.
    """
    shapes = ["", *map(_shape, tokenize(sql)), ""]
    if shapes == ["", "?", ""]:
        return (BY_COLUMN,)
    conversions = {at: "" for at, shape in enumerate(shapes) if shape == "?"}
    for at, shape in enumerate(shapes):
        if shape == _NAME:
            conversions.update(dict.fromkeys(_compared_parameters(shapes, at), BY_COLUMN))
        elif shape == "CAST" and shapes[at + 1 : at + 4] == ["(", "?", "AS"]:
            conversions[at + 2] = shapes[at + 4]
    return tuple(conversions.values())


def _compared_parameters(shapes: list[str], column: int) -> range:
    """Return the positions of the parameters that are compared directly with a column.

    The comparison must not be an operand of anything but AND, OR or WHEN.
    """
    match shapes[column + 1 : column + 5]:
        case ["=" | "<" | "<=" | ">" | ">=", "?", *_]:
            parameters, end = range(column + 2, column + 3), column + 3
        case ["BETWEEN", "?", "AND", "?"]:
            parameters, end = range(column + 2, column + 5, 2), column + 5
        case ["IN", "(", "?", _]:
            last = column + 3
            while shapes[last + 1 : last + 3] == [",", "?"]:
                last += 2
            if shapes[last + 1] != ")":
                return range(0)
            parameters, end = range(column + 3, last + 1, 2), last + 2
        case _:
            return range(0)
    start = column - 2 if shapes[column - 2 : column] == [_NAME, "."] else column
    stands_alone = shapes[start - 1] in _BEFORE_COMPARISON and shapes[end] in _AFTER_COMPARISON
    return parameters if stands_alone else range(0)


def is_arithmetic(sql: str) -> bool:
    """Return whether `sql` has only columns, numbers, `?`, parentheses, `+`, `-` and `*`."""
    return all(
        token.kind is TokenKind.NUMBER or _shape(token) in _IN_ARITHMETIC for token in tokenize(sql)
    )


def yields_number(sql: str) -> bool:
    """Return whether the last operation is arithmetic, unlike in `COALESCE(a - 1, b)` or `+a`."""
    depth, before = 0, "("
    operator_depths, operand_depths = [], []
    for token in tokenize(sql):
        depth += (token.symbol == "(") - (token.symbol == ")")
        if token.symbol in ARITHMETIC and before not in {"(", ",", *ARITHMETIC}:
            operator_depths.append(depth)
        elif token.symbol not in {"(", ")"}:
            operand_depths.append(depth)
        before = token.symbol
    return bool(operator_depths) and min(operator_depths) <= min(operand_depths, default=0)


def _shape(token: Token) -> str:
    """Return what the patterns of this module match: one marker for all quoted names."""
    return _NAME if token.kind is TokenKind.QUOTED_NAME else token.symbol or token.text
