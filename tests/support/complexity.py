"""Fail if a function in the source is too complex: `python -m tests.support.complexity`.

This uses radon's cyclomatic complexity rather than ruff's, because radon also counts conditional
expressions, boolean operators and comprehensions. Compressing branches into one expression
therefore does not get a function under the limit.

An ordered decision can be easier to read in one function. A comment in the function's body makes
an exception. It states the exact complexity, so that the function cannot grow unnoticed:

    # complexity: 13, because the first matching rule wins, so the rules must be read in order.
"""

from __future__ import annotations

import ast
import io
import re
import sys
import tokenize

from radon.complexity import cc_visit_ast

from tests import ROOT

PACKAGES = ("raftcore", "raftdjango", "demo_site")
COMPLEXITY_MAX = 10
PREFIX = "# complexity:"
EXCEPTION = re.compile(rf"{PREFIX} (\d+), because .*\w")
SYNTAX = f"`{PREFIX} NUMBER, because REASON`"

Function = ast.FunctionDef | ast.AsyncFunctionDef


def find_errors(source: str) -> list[tuple[int, str]]:
    """Return the line and message for each overly complex function and each invalid exception."""
    functions = [node for node in ast.walk(ast.parse(source)) if isinstance(node, Function)]
    errors = []
    allowed: dict[Function, int] = {}
    for line, comment in _exception_comments(source):
        match = EXCEPTION.match(comment)
        function = _innermost(functions, line)
        if match is None:
            errors.append((line, f"An exception needs a number and a reason. Write {SYNTAX}."))
        elif function is None:
            errors.append((line, "This exception is outside a function. Move it into the body."))
        elif function in allowed:
            errors.append((line, f"{function.name}() already has an exception. Remove this line."))
        else:
            allowed[function] = int(match[1])
    # Visit every function separately, since radon omits the methods of nested classes.
    for function in functions:
        if message := _check(function, allowed.get(function)):
            errors.append((function.lineno, message))
    return sorted(errors)


def _exception_comments(source: str) -> list[tuple[int, str]]:
    if PREFIX not in source:  # Tokenizing every file would be slow.
        return []
    return [
        (token.start[0], token.string)
        for token in tokenize.generate_tokens(io.StringIO(source).readline)
        if token.type == tokenize.COMMENT and token.string.startswith(PREFIX)
    ]


def _innermost(functions: list[Function], line: int) -> Function | None:
    enclosing = [node for node in functions if node.lineno <= line <= node.end_lineno]
    return max(enclosing, key=lambda node: node.lineno, default=None)


def _check(function: Function, allowed: int | None) -> str | None:
    complexity = cc_visit_ast(function)[0].complexity
    finding = f"{function.name}() has a complexity of {complexity}."
    if complexity <= COMPLEXITY_MAX:
        if allowed is not None:
            return f"{finding} The limit is {COMPLEXITY_MAX}, so remove the exception."
    elif allowed is None:
        return (
            f"{finding} The limit is {COMPLEXITY_MAX}. Split the function, or add {SYNTAX} to its "
            "body if it makes a single ordered decision."
        )
    elif allowed != complexity:
        return f"{finding} Its exception states {allowed}. Update the number if the reason holds."
    return None


def main() -> None:
    errors = []
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            for line, message in find_errors(path.read_text(encoding="utf-8")):
                errors.append(f"{path.relative_to(ROOT)}:{line}: {message}")
    if errors:
        sys.exit("\n".join(errors))


if __name__ == "__main__":
    main()
