"""Tests that the package's docstring lists all modules, and that only owners set shared state."""

from __future__ import annotations

import ast
import re

from raftdjango.backends import sqlite3 as backend
from tests import ROOT

PACKAGE = ROOT / "raftdjango/backends/sqlite3"
OWNER_BY_VARIABLE = {
    "state": "transaction_state.py",
    "history": "transaction_state.py",
    "hold": "lock_hold.py",
    "limits": "lock_hold.py",
}


def test_the_map_lists_every_module():
    modules = {path.name for path in PACKAGE.glob("*.py")} - {"__init__.py"}
    packages = {f"{path.parent.name}/" for path in PACKAGE.glob("*/__init__.py")}
    listed = re.findall(r"^(\S+)  ", backend.__doc__, re.MULTILINE)
    assert set(listed) == modules | packages


def test_only_the_owner_assigns_the_attributes_of_shared_state():
    violations = []
    for path in [*PACKAGE.rglob("*.py"), ROOT / "raftdjango/testing/testcase.py"]:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                variable = ast.unparse(node.value).split(".")[-1]
                owner = OWNER_BY_VARIABLE.get(variable, path.name)
                if owner != path.name:
                    violations.append(f"{path.name}:{node.lineno} needs a transition in {owner}")
    assert not violations
