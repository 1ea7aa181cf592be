"""Tests that `docs/internals/raft-paper.md` names existing code and covers every protocol
module.
"""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

from tests import ROOT

PAPER = (ROOT / "docs/internals/raft-paper.md").read_text()
ROWS = re.findall(r"^\| (.+) \| (`.+`) \| (`.+`) \|$", PAPER, re.MULTILINE)
"""The table's rows, as (rule, code, tests)."""

PAPER_CODE = {name for _, code, _ in ROWS for name in re.findall(r"`([\w.]+)`", code)}
PACKAGES = ("raftcore", "raftcore.protocol", "raftcore.state")


@pytest.mark.parametrize("name", sorted(PAPER_CODE))
def test_code_named_in_paper_map_exists(name):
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


def test_tests_named_in_paper_map_exist():
    named = {name for _, _, tests in ROWS for name in re.findall(r"`([\w/]+\.py)`", tests)}
    directory = Path(__file__).parent
    paths = {directory / name for name in named}
    assert paths <= set(directory.rglob("test_*.py"))
    assert set(directory.rglob("protocol/test_paper_*.py")) <= paths


def test_paper_map_covers_every_protocol_module():
    modules = {path.stem for path in (ROOT / "raftcore/protocol").glob("[a-z]*.py")}
    assert modules == modules & {name.partition(".")[0] for name in PAPER_CODE}
