"""No module imports from a test module, so that each test module can be changed on its own."""

from __future__ import annotations

import ast
import re

import pytest

from tests import ROOT

PACKAGES = ("tests", "benchmarks")
# Parsing every file would take seconds, so this pattern selects the files to parse.
POSSIBLE_IMPORT = re.compile(r"^ *(?:from|import) (?:.*|.*\([^)]*)\btest_", re.MULTILINE)


def imported_names(node: ast.AST) -> list[str]:
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        module = "." * node.level + (node.module or "")
        return [f"{module}.{alias.name}" for alias in node.names]
    return []


def imports_test_module(source: str) -> bool:
    if not POSSIBLE_IMPORT.search(source):
        return False
    names = [name for node in ast.walk(ast.parse(source)) for name in imported_names(node)]
    own_prefixes = (".", *(f"{package}." for package in PACKAGES))
    return any(name.startswith(own_prefixes) and ".test_" in name for name in names)


def test_no_module_imports_from_a_test_module():
    importers = [
        str(path.relative_to(ROOT))
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        if imports_test_module(path.read_text())
    ]
    assert not importers, (
        f"These files import from a test module: {importers}. "
        "Move the shared code to a helper module beside the tests."
    )


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from tests.cache.test_tables import query", True),
        ("from tests.cache import (\n    tables,\n    test_tables as other,\n)", True),
        ("def run():\n    import tests.cache.test_tables", True),
        ("from .test_tables import query", True),
        ("from . import test_tables", True),
        ("from tests.cache.tables import query", False),
        ("from file_storage import test_inmemory_storage", False),
    ],
)
def test_import_forms_are_recognized(source, expected):
    assert imports_test_module(source) is expected
