"""The decision tables in the docstring of `resolver.py`, with at least one case for each row."""

from __future__ import annotations

import re
import shutil
from typing import NamedTuple

import pytest

from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.entries import Barrier
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.timelines import local_cluster, resolver
from raftdjango.ops.timelines.resolver import Scope, scope_for_one_database
from tests.raftdjango.ops.timelines.archived_sites import ALIASES, restored, site

pytestmark = pytest.mark.extended

__all__ = ["site"]


class Fails(NamedTuple):
    message: str


class Case(NamedTuple):
    row: str
    sites: list[str]
    """The state of each site, for `build()`. Sites a, b and c start at 9:00, 10:00 and 11:00."""
    expected: str | Fails
    timeline: str = ""
    as_of: str = "latest"
    scope: Scope = Scope.RESTORE_SITE
    is_unclaimed: bool = False


NO_SITE = Fails("contains no site with data")
CONCURRENT = Fails("Several clusters wrote")
STARTED_EMPTY = Fails("started without the data")
NOT_ARCHIVED = Fails("no data from this machine's cluster")

CASES = [
    Case("S1", ["used", "local used"], "a", timeline="a0"),
    Case("S1", ["used", "local used"], "a", timeline="a1"),  # A timeline of the second database.
    Case("S1", ["used", "migrated"], "b", timeline="b0"),
    Case("S1", ["used"], Fails("no timeline ff"), timeline="ff"),
    Case("S2", [], NO_SITE),
    Case("S2", ["migrated", "local migrated"], NO_SITE),
    Case("S2", ["local migrated"], "a", scope=Scope.READ_SITE),
    Case("S3 D4", ["used", "local unarchived"], NOT_ARCHIVED),
    Case("S5", ["used", "local unarchived"], "a", is_unclaimed=True),
    Case(
        "S3 D4",
        ["used", "local unarchived"],
        NOT_ARCHIVED,
        scope=Scope.READ_SITE,
        is_unclaimed=True,
    ),
    Case("S4", ["local used", "restored used"], "a", is_unclaimed=True),
    Case("S4 D3", ["local used"], "a"),
    Case("S4", ["local used", "restored used"], "a"),
    Case("S4", ["used", "local restored"], "b"),
    Case("S4", ["used still-writing", "local restored"], "b"),
    Case("S4", ["used", "local used"], STARTED_EMPTY),
    Case("S4", ["used", "local used"], STARTED_EMPTY, as_of="now"),
    Case("S4", ["used", "local migrated lagging"], STARTED_EMPTY),
    Case("S4", ["used", "local used"], "b", as_of="2025-06-02 10:05"),
    Case("S4", ["used", "local used"], "b", scope=Scope.READ_SITE),
    Case("S5 D1", ["used", "local migrated"], "a"),
    Case("S5", ["used", "local half-restored"], "a"),
    Case("S5", ["half-restored", "local migrated"], "a"),
    Case("S5", ["used", "restored", "local migrated"], "b"),
    Case("S5", ["used", "migrated", "restored"], "c"),
    Case("S5", ["used", "restored"], "a", as_of="2025-06-02 09:30"),
    Case("S5", ["local used", "restored"], "b", scope=Scope.NEW_CLUSTER),
    Case("S5", ["used still-writing", "restored"], CONCURRENT),
    Case("S5", ["used", "used"], STARTED_EMPTY),
    Case("S5", ["used", "used"], "b", scope=Scope.READ_SITE),
    Case(
        "D1",
        ["unmarked used still-writing", "unmarked used"],
        Fails("Cannot determine which timeline of the database other"),
        timeline="a0",
    ),
    Case("D2", ["used", "local used"], "a", timeline="a", scope=Scope.DATABASE),
    Case("D3", ["local migrated", "used"], "a", scope=Scope.DATABASE),
    Case("D4", ["used", "local unarchived"], NOT_ARCHIVED, scope=Scope.DATABASE),
    Case("D5", ["used", "used"], "b", scope=Scope.DATABASE),
    Case("D5", ["used still-writing", "used"], CONCURRENT, scope=Scope.DATABASE),
]


@pytest.fixture(autouse=True)
def _no_raftnode(monkeypatch):
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: None)


def build(site, archive, name, hour, description):
    """Archive a migrated site, and bring it into each state that `description` lists."""
    states = description.split()
    made = site(
        name, f"{hour:02}:00", is_here="local" in states, has_marks="unmarked" not in states
    )
    for state in states:
        if state == "used":
            made.use(f"{hour:02}:10")
        elif state == "still-writing":
            made.use("12:00")
        elif state == "restored":
            made.restore(*ALIASES)
        elif state == "half-restored":
            made.restore("default")
        elif state == "lagging":
            made.databases["default"].apply(Barrier())
        elif state == "unarchived":
            for database in made.databases.values():
                shutil.rmtree(archive / database.timeline.path)
        else:
            assert state in {"local", "unmarked", "migrated"}
    return made


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.row}: {', '.join(case.sites)}")
def test_resolver_follows_its_decision_tables(site, tmp_path, case, monkeypatch):
    monkeypatch.setattr(resolver.archive_claim, "is_missing", lambda: case.is_unclaimed)
    archive = tmp_path / "archive"
    archive.mkdir()
    sites = {
        name: build(site, archive, name, hour, description)
        for name, hour, description in zip("abc", (9, 10, 11), case.sites, strict=False)
    }
    if isinstance(case.expected, Fails):
        with pytest.raises((OperationAborted, ArchiveError), match=case.expected.message):
            restored(case.timeline, case.as_of, case.scope)
    else:
        assert restored(case.timeline, case.as_of, case.scope) == sites[case.expected].names


def test_every_documented_row_has_a_case():
    documented = re.findall(r"^ +\| ([SD]\d+) ", resolver.__doc__, re.MULTILINE)
    assert set(documented) == {row for case in CASES for row in case.row.split()}


def test_foreign_entries_are_read_only_if_the_timeline_is_named(site, monkeypatch):
    local = site("a", "09:00", is_here=True).use("09:10")
    monkeypatch.setattr(local_cluster, "_raftnode_is_listening", lambda alias: True)
    monkeypatch.setattr(local_cluster, "_has_foreign_entries", lambda *arguments: True)
    with pytest.raises(OperationAborted, match="entries that do not belong to this cluster"):
        restored()
    assert restored(local.names["default"]) == local.names


@pytest.mark.parametrize(
    ("aliases", "alias", "has_tables", "timeline", "expected"),
    [
        (["default"], "default", True, "a0", Scope.DATABASE),
        (["default"], "default", False, "", Scope.RESTORE_SITE),
        (["other"], "other", True, "", Scope.RESTORE_SITE),
        (ALIASES, "default", False, "", Scope.DATABASE),
        (ALIASES, "default", True, "", Scope.RESTORE_SITE),
        (ALIASES, "other", True, "", Scope.READ_SITE),
    ],
)
def test_scope_for_one_database_depends_on_aliases_tables_and_timeline(
    monkeypatch, aliases, alias, has_tables, timeline, expected
):
    monkeypatch.setattr(resolver, "backed_up_aliases", lambda: aliases)
    monkeypatch.setattr(local_cluster, "has_tables", lambda alias: has_tables)
    assert scope_for_one_database(alias, timeline) is expected
