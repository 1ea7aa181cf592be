"""The guides teach one command, and only a few pages describe earlier versions."""

import re

import pytest

from raftdjango import __version__
from raftdjango.utils.manual.pages import page_files
from tests import ROOT
from tests.support.harness.releases import COMMITS

PAGES = {"README": ROOT / "README.md", **page_files()}
del PAGES["changelog"]
LINK_TARGET = re.compile(r"\]\([^)]*\)")
LOW_LEVEL_PAGES = {"guides/manual-deployment"}
GUIDES = [
    name
    for name in PAGES
    if not name.startswith(("ref/", "internals/")) and name not in LOW_LEVEL_PAGES
]
ABOUT_EARLIER_VERSIONS = {"guides/upgrades", "internals/formats", "internals/peer-protocol"}


@pytest.mark.parametrize("name", GUIDES)
def test_guides_teach_only_the_console_script(name):
    # A few rare procedures reach the low-level tool through `raftdjango manage`.
    text = re.sub(r"raftdjango manage .*", "", PAGES[name].read_text())
    assert re.findall(r"\w+-manage .*|(?:raftctl|raftsite) [a-z].*", text) == []


@pytest.mark.parametrize("name", sorted(PAGES.keys() - ABOUT_EARLIER_VERSIONS))
def test_pages_describe_only_the_current_version(name):
    text = LINK_TARGET.sub("]", PAGES[name].read_text())
    named = re.findall(
        r"(?:(?<!-)[Rr]elease|[Vv]ersion|raftdjango|[Ss]ince|runs?) (0\.\d+)\b(?! m?s)", text
    )
    earlier = {version for version in named if not __version__.startswith(version)}
    # The figures name the version that was measured, which may be the last release, and the
    # release that they compare it with.
    assert earlier <= set(list(COMMITS)[-2:] if name == "ref/benchmarks" else ())


def test_the_index_lists_every_page():
    index = PAGES["index"].read_text()
    titled = {name for name, path in page_files().items() if path.read_text().startswith("# ")}
    assert set(re.findall(r"\]\((\w[\w/-]*)\.md", index)) == titled - {"index", "changelog"}
