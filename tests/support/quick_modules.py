"""The pytest option `--quick-modules`, which saves `make test` from importing half of the suite.

pytest learns a test's markers by importing its module. This plugin reads the module's text instead,
and a run without the option checks that this would have omitted no test of `make test`.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

from tests import ROOT

EXCLUDING_MARKERS = {"cluster", "extended", "needs", "slow"}
MARKED_DIRECTORIES = {
    ROOT / "tests/system" / name for name in ("cluster", "power_cuts", "small_disks")
}
"""The `conftest.py` in each of these directories marks all of its tests."""
MARKED_MODULE = re.compile(rf"^pytestmark = .*mark\.({'|'.join(EXCLUDING_MARKERS)})\b", re.M)


@cache
def may_have_quick_tests(module: Path) -> bool:
    text = module.read_text(encoding="utf-8")
    is_marked = module.parent in MARKED_DIRECTORIES or MARKED_MODULE.search(text)
    return "mark.smoke" in text or not is_marked


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--quick-modules",
        action="store_true",
        help="import only the modules that may have tests for `make test`",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.quick_modules and collection_path.match("test_*.py"):
        return None if may_have_quick_tests(collection_path) else True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]):
    """Reject a test that no stage would run."""
    collected = list(items)  # `-m` removes tests, and other hooks add markers.
    result = yield
    for item in collected:
        markers = {marker.name for marker in item.iter_markers()}
        if {"smoke", "cluster"} <= markers and not item.nodeid.startswith("tests/system/"):
            raise pytest.UsageError(
                f"Move {item.nodeid} to tests/system, where smoke tests of clusters are run."
            )
        is_quick = "smoke" in markers or markers.isdisjoint(EXCLUDING_MARKERS)
        if is_quick and not may_have_quick_tests(item.path):
            raise pytest.UsageError(
                f"`make test` would omit {item.nodeid}, because the text of its module seems to "
                "exclude all of its tests. Write `pytest.mark.smoke` in the module itself, or move "
                "the test to another module."
            )
    return result
