"""Fail if a function in the source is too complex: `python -m tests.support.complexity`.

This uses radon's cyclomatic complexity rather than ruff's, because radon also counts conditional
expressions, boolean operators and comprehensions. Compressing branches into one expression
therefore does not get a function under the limit.
"""

from __future__ import annotations

import ast
import sys

from radon.complexity import cc_visit_ast

from tests import ROOT

PACKAGES = ("raftcore", "raftdjango", "demo_site")
COMPLEXITY_MAX = 10


def complex_functions(source: str) -> list[tuple[int, str, int]]:
    """Return the line, name and complexity of each function that exceeds the limit."""
    # Visit every function separately, since radon omits the methods of nested classes.
    functions = [
        cc_visit_ast(node)[0]
        for node in ast.walk(ast.parse(source))
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))
    ]
    return [
        (function.lineno, function.name, function.complexity)
        for function in functions
        if function.complexity > COMPLEXITY_MAX
    ]


def main() -> None:
    errors = []
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            for line, name, complexity in complex_functions(path.read_text(encoding="utf-8")):
                errors.append(
                    f"{path.relative_to(ROOT)}:{line}: {name}() has a complexity of {complexity}, "
                    f"but the limit is {COMPLEXITY_MAX}. Split it into smaller functions."
                )
    if errors:
        sys.exit("\n".join(errors))


if __name__ == "__main__":
    main()
