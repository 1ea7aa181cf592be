"""Parses a CREATE TRIGGER statement and edits its WHEN clause."""

from __future__ import annotations

from itertools import pairwise

from raftdjango.formats.sql.tokenizer import NO_TOKEN, Token, tokenize

_STATEMENT_KEYWORDS = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "SELECT", "WITH"})


class CreateTrigger:
    """A tokenized CREATE TRIGGER statement. Syntax errors are left for SQLite to report."""

    def __init__(self, sql: str) -> None:
        self.sql = sql
        self.tokens = list(tokenize(sql))
        symbols = [token.symbol for token in self.tokens]
        self._symbols = symbols
        self._symbols_before_on = symbols[: symbols.index("ON")] if "ON" in symbols else []
        self._begin_position = _find_begin(symbols)

    @property
    def name(self) -> str:
        """The trigger's name."""
        position = self._skip(self._symbols.index("TRIGGER") + 1, "IF", "NOT", "EXISTS")
        return self._token(self._skip_database_name(position)).unquoted

    @property
    def is_instead_of(self) -> bool:
        """Whether this is an INSTEAD OF trigger on a view."""
        return ("INSTEAD", "OF") in pairwise(self._symbols_before_on)

    @property
    def update_of(self) -> set[str] | None:
        """The lowercased tokens between UPDATE and ON, or None if this is not an UPDATE trigger."""
        header = self._symbols_before_on
        if "UPDATE" not in header:
            return None
        tokens = self.tokens[header.index("UPDATE") + 1 : len(header)]
        return {token.unquoted.lower() for token in tokens}

    @property
    def written_tables(self) -> list[str]:
        """The lowercased names of the tables that the trigger's body writes to."""
        symbols = self._symbols
        table_positions = []
        for position in range(self._begin_position + 1, len(symbols) - 1):
            previous, symbol, following = symbols[position - 1 : position + 2]
            if symbol == "INTO" or (previous == "DELETE" and symbol == "FROM"):
                table_positions.append(position + 1)
            elif symbol == "UPDATE" and following == "OR":  # For example, UPDATE OR IGNORE table.
                table_positions.append(position + 3)
            elif symbol == "UPDATE" and following != "SET":  # DO UPDATE SET has no table name.
                table_positions.append(position + 1)
        return [self._token(position).unquoted.lower() for position in table_positions]

    @property
    def reads_tables(self) -> bool:
        """Whether the trigger may read anything other than the row that fires it."""
        return any(
            symbol == "FROM" or (symbol == "IN" and following != "(")
            for symbol, following in pairwise(self._symbols)
        )

    def with_condition(self, condition: str) -> str:
        """Return the statement with `condition` added to its WHEN clause."""
        sql = self.sql
        body_offset = self._body_offset
        table_position = self._skip_database_name(self._symbols.index("ON") + 1)
        when = self._token(self._skip(table_position + 1, "FOR", "EACH", "ROW"))
        # A newline precedes the body, because a backup by release 0.9 would drop a final ") ".
        if when.symbol != "WHEN":
            return f"{sql[:body_offset]}WHEN {condition}\n{sql[body_offset:]}"
        # Put the closing parenthesis on a new line in case the existing condition ends with a
        # comment. Unlike AND, whose operands newer versions of SQLite reorder, CASE guarantees that
        # the applier never evaluates the existing condition.
        old_condition = sql[when.end : body_offset]
        guarded = f"CASE WHEN {condition} THEN ({old_condition}\n) END"
        return f"{sql[: when.end]} {guarded}\n{sql[body_offset:]}"

    def without_condition(self, condition: str) -> str:
        """Undo `with_condition()`. The result may differ from the original in whitespace."""
        body_offset = self._body_offset
        head, _, rest = self.sql[:body_offset].partition(f" {condition}")
        rest = rest.strip()
        if not rest:
            return head.removesuffix("WHEN") + self.sql[body_offset:]
        if rest.startswith("AND ("):  # This is the form that release 0.9 stored.
            original = rest.removeprefix("AND (").removesuffix(")")
        else:
            head = head.removesuffix(" CASE WHEN")
            original = rest.removeprefix("THEN (").removesuffix(") END")
        return head + original + self.sql[body_offset:]

    @property
    def _body_offset(self) -> int:
        if self._begin_position < len(self.tokens):
            return self.tokens[self._begin_position].start
        return len(self.sql)

    def _token(self, position: int) -> Token:
        return self.tokens[position] if position < len(self.tokens) else NO_TOKEN

    def _skip(self, position: int, *keywords: str) -> int:
        """Advance `position` past an optional sequence of keywords and return the new position."""
        end = position + len(keywords)
        return end if self._symbols[position:end] == list(keywords) else position

    def _skip_database_name(self, position: int) -> int:
        return position + 2 if self._token(position + 1).symbol == "." else position


def _find_begin(symbols: list[str]) -> int:
    """Return the position of the BEGIN that opens the body, or `len(symbols)` if there is none."""
    for position, (symbol, following) in enumerate(pairwise(symbols)):
        # BEGIN is also a valid column name, so check that a statement follows it.
        if symbol == "BEGIN" and following in _STATEMENT_KEYWORDS:
            return position
    return len(symbols)
