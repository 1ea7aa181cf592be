"""What `docs/internals/raft-paper.md` names exists, and no rule's module is left out."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

from tests import ROOT

PAPER = (ROOT / "docs/internals/raft-paper.md").read_text()
ROWS = re.findall(r"^\| (.+) \| (`.+`) \| (`.+`) \|$", PAPER, re.MULTILINE)
"""Rule, code and tests."""

PAPER_CODE = {name for _, code, _ in ROWS for name in re.findall(r"`([\w.]+)`", code)}
PACKAGES = ("raftcore", "raftcore.protocol", "raftcore.state")


@pytest.mark.parametrize("name", sorted(PAPER_CODE))
def test_the_code_named_there_exists(name):
    assert any(exists(f"{package}.{name}") for package in PACKAGES)


def exists(name: str) -> bool:
    parts = name.split(".")
    for end in range(len(parts), 0, -1):
        try:
            found: object = importlib.import_module(".".join(parts[:end]))
        except ModuleNotFoundError:
            continue
        for part in parts[end:]:
            fields = getattr(found, "__dataclass_fields__", {})
            found = fields.get(part) or getattr(found, part, None)
        return found is not None
    return False


def test_the_tests_named_there_exist():
    named = {name for _, _, tests in ROWS for name in re.findall(r"`([\w/]+\.py)`", tests)}
    directory = Path(__file__).parent
    paths = {directory / name for name in named}
    assert paths <= set(directory.rglob("test_*.py"))
    assert set(directory.rglob("protocol/test_paper_*.py")) <= paths


def test_every_module_with_rules_is_there():
    modules = {path.stem for path in (ROOT / "raftcore/protocol").glob("[a-z]*.py")}
    assert modules == modules & {name.partition(".")[0] for name in PAPER_CODE}
