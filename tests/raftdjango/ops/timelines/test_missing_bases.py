"""A site is lost before it has uploaded a base backup that its latest data needs."""

from __future__ import annotations

import pytest

from raftdjango.cli.commands.backups import show_other_timelines
from raftdjango.cli.text.restore import SourcePrinter
from raftdjango.formats.archive import ArchiveError, markers, retention
from raftdjango.formats.entries import Barrier
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.timelines import local_cluster
from raftdjango.ops.timelines.missing_bases import find_incomplete_clusters
from raftdjango.ops.timelines.resolver import Scope
from tests.raftdjango.ops.archives import at
from tests.raftdjango.ops.databases import rows
from tests.raftdjango.ops.timelines.archived_sites import ALIASES, restored, site

pytestmark = pytest.mark.extended

__all__ = ["site"]

SUBSETS = [(), ALIASES, ("default",), ("other",)]
any_databases = pytest.mark.parametrize("aliases", SUBSETS[1:], ids=str)


@pytest.fixture(autouse=True)
def _no_raftnode(monkeypatch):
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: None)


def restore(as_of="latest", scope=Scope.RESTORE_SITE, **options):
    """Return the number of notes in each restored database, and what is said to be missing."""
    source = Source(as_of=as_of, **options)
    reader = SourceReader(source, scope, source.aliases)
    dialog = Dialog()
    printer = SourcePrinter(dialog, {alias: {} for alias in ALIASES})
    counts = []
    for alias in set(ALIASES).difference(source.excluded_aliases):
        with reader.open(alias, printer) as file:
            counts.append(len(rows(file.path, "SELECT * FROM note")))
    return counts, "\n".join(text for text in dialog.messages if "base backup is missing" in text)


def delete(timeline, files):
    for file in files:
        timeline.location.delete(file.name)


def lose_bases(archived, aliases=ALIASES, count=1):
    """Remove the newest base backups, as if they had never been uploaded."""
    for alias in aliases:
        timeline = archived.databases[alias].timeline
        timeline.refresh()
        delete(timeline, timeline.bases[-count:])
    return archived


def take_over(archived, *, is_automatic=True, source="a0"):
    timeline = archived.databases["default"].timeline
    timeline.refresh()
    ownership = markers.Ownership.read(timeline.location, dict)
    takeover = ownership.plan_takeover(timeline.cluster_id.hex(), timeline.end.latest_ms / 1000)
    takeover = takeover._replace(source=source, is_automatic=is_automatic)
    assert markers.take_over(timeline.location, ownership, takeover, "")


def restore_at(archived, clock, aliases=ALIASES):
    """Replace the databases with empty tables, one after another."""
    for number, alias in enumerate(aliases):
        archived.databases[alias].apply(Barrier(), time_ms=at(clock) + 5000 * number)
        (archived.directory / f"file-{alias}").unlink(missing_ok=True)
        archived.restore(alias)
    return archived


@pytest.fixture
def original(site):
    """A site with three notes in each database."""
    return site("a", "09:00").use("09:10").use("09:20").use("09:30")


@any_databases
@pytest.mark.parametrize("count", [1, 2], ids=["base of the empty database", "no base"])
def test_all_databases_come_from_the_earlier_site(site, original, aliases, count):
    lost = lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"), aliases, count)
    counts, warning = restore()
    assert counts == [3, 3]
    assert warning.count("missing 2 writes from 2025-06-02 10:10:00") == 1
    assert lost.names["default"] in warning


@pytest.mark.parametrize("scope", [Scope.RESTORE_SITE, Scope.NEW_CLUSTER, Scope.READ_SITE])
@pytest.mark.parametrize("as_of", ["latest", "now"])
def test_new_servers_get_the_earlier_site_and_change_no_file(
    site, original, tmp_path, scope, as_of
):
    lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"))
    site("c", "11:00", is_here=scope is Scope.RESTORE_SITE)
    before = set(tmp_path.glob("archive/**/*"))
    counts, warning = restore(as_of, scope)
    assert counts == [3, 3]
    assert "missing 2 writes" in warning
    assert set(tmp_path.glob("archive/**/*")) == before


def test_two_losses_in_a_row_are_both_reported(site, original):
    lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"))
    lose_bases(site("c", "11:00").restore(*ALIASES).use("11:10", ["other"]), ["other"])
    counts, warning = restore()
    assert counts == [3, 3]
    assert "missing 2 writes from 2025-06-02 10:10" in warning
    assert "missing 1 write from 2025-06-02 11:10" in warning


def test_a_later_complete_site_has_nothing_to_report(site, original):
    lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"))
    site("c", "11:00").restore(*ALIASES).use("11:10")
    assert restore() == ([1, 1], "")


def test_the_site_is_complete_once_its_disks_return(site, original):
    lost = lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"))
    for database in lost.databases.values():
        database.base()
    assert restore() == ([1, 1], "")


def test_a_site_that_is_lost_again_after_it_has_reclaimed_the_archive(site, original):
    lost = lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"))
    take_over(site("c", "11:00").restore(*ALIASES).use("11:10"))
    take_over(lost.use("12:00"), is_automatic=False, source="")
    counts, warning = restore()
    assert counts == [1, 1]
    assert "missing 4 writes" in warning


def test_a_database_that_had_not_been_archived_at_all(site, original):
    lost = site("b", "10:00").restore(*ALIASES).use("10:01")
    timeline = lost.databases["other"].timeline
    timeline.refresh()
    delete(timeline, [*timeline.bases, *timeline.segments])
    assert restore()[0] == [3, 3]
    lost.use("12:00", ["default"])  # After two hours, the database was evidently not in use.
    with pytest.raises(OperationAborted, match="started without the data"):
        restore()


def test_an_excluded_database_needs_no_base_backup(site, original):
    lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"), ["other"])
    assert restore(excluded_aliases=("other",)) == ([1], "")


@pytest.mark.parametrize("is_automatic", [True, False, None])
def test_a_lost_restore_or_import_is_reported_unless_it_was_automatic(site, original, is_automatic):
    lost = lose_bases(site("b", "10:00").restore(*ALIASES))
    if is_automatic is not None:
        take_over(lost, is_automatic=is_automatic)
    counts, warning = restore()
    assert counts == [3, 3]
    assert ("restore or import of 2025-06-02 10:00" in warning) == (not is_automatic)


def test_a_cluster_that_was_created_from_a_file(site, original):
    lost = site("b", "10:00")
    for database in lost.databases.values():
        database.timeline.refresh()
        delete(database.timeline, [*database.timeline.bases, *database.timeline.segments])
    lost.use("10:10")
    counts, warning = restore()
    assert counts == [3, 3]
    assert "restore or import" in warning


class TestRestoreOfRunningSite:
    @any_databases
    @pytest.mark.parametrize("order", [ALIASES, ALIASES[::-1]], ids=str)
    def test_is_undone_in_all_databases(self, original, aliases, order):
        lose_bases(restore_at(original, "10:00", order).use("10:10"), aliases)
        counts, warning = restore()
        assert counts == [3, 3]
        assert "missing 2 writes" in warning
        assert "restore or import of 2025-06-02 10:00" in warning

    @any_databases
    def test_does_not_undo_the_automatic_restore_that_precedes_it(self, site, original, aliases):
        lost = site("b", "10:00").restore(*ALIASES).use("10:01").use("10:02")
        take_over(lost)
        lose_bases(restore_at(lost, "10:03"), aliases)
        counts, warning = restore()
        assert counts == [2, 2]
        assert "restore or import of 2025-06-02 10:03" in warning

    def test_is_not_mixed_with_a_database_whose_earlier_data_has_expired(self, site, original):
        lost = site("b", "10:00").restore(*ALIASES).use("10:10")
        lose_bases(restore_at(lost, "11:00").use("11:10"), ["default"])
        database = lost.databases["other"]
        database.base()
        database.timeline.refresh()
        assert retention.prune(database.timeline, bool, bool, lambda: None)
        counts, warning = restore()
        assert counts == [3, 3]
        assert "missing 3 writes from 2025-06-02 10:10" in warning

    @pytest.mark.parametrize("first", SUBSETS, ids=str)
    @pytest.mark.parametrize("second", SUBSETS, ids=str)
    def test_twice_returns_to_the_last_complete_state(self, original, first, second):
        lose_bases(restore_at(original, "10:00"), first).use("10:10").use("10:20")
        lose_bases(restore_at(original, "11:00"), second).use("11:10")
        counts, warning = restore()
        if not second:
            assert (counts, warning) == ([1, 1], "")
        elif not first:
            assert counts == [2, 2]
            assert "missing 2 writes" in warning
        else:
            assert counts == [3, 3]
            assert "missing 6 writes" in warning
        assert ("restore or import of 2025-06-02 11:00" in warning) == bool(second)

    def test_keeps_the_only_usable_base_backup_from_expiring(self, original):
        lose_bases(restore_at(original, "10:00").use("10:10"))
        for database in original.databases.values():
            database.timeline.refresh()
            retention.prune(database.timeline, bool, bool, lambda: None)
        assert restore()[0] == [3, 3]


@any_databases
@pytest.mark.parametrize("forked", ["all", "only those"])
def test_a_fork_without_a_base_backup(original, aliases, forked):
    original.fork(*(ALIASES if forked == "all" else aliases), clock="10:00").use("10:10")
    lose_bases(original, aliases)
    counts, warning = restore()
    assert counts == [3, 3]
    assert "missing 2 writes" in warning


@pytest.mark.parametrize("alias", ALIASES)
def test_a_gap_counts_only_near_the_end(original, alias):
    timeline = original.use("09:40").databases[alias].timeline
    timeline.refresh()
    delete(timeline, timeline.segments[-2:-1])
    counts, warning = restore()
    assert counts == [2, 2]
    assert "09:20:00+00:00 to 2025-06-02 09:40:00+00:00 never reached" in warning
    original.use("12:00")
    with pytest.raises(ArchiveError, match="closest earlier restore point"):
        restore()


@any_databases
def test_a_site_that_has_started_empty_needs_no_base_backup(original, aliases):
    lose_bases(original, aliases)
    assert restore() == ([3, 3], "")


def test_the_only_site_has_started_with_an_import(site):
    lose_bases(site("a", "09:00").restore(*ALIASES).use("09:10"))
    with pytest.raises(OperationAborted, match=r"lost before .* --run latest"):
        restore()


def test_neither_a_running_site_nor_a_named_one_goes_back(site, original):
    lost = lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"))
    with pytest.raises(OperationAborted, match="base backup is missing from timeline"):
        restored(lost.names["default"])
    lose_bases(site("c", "11:00", is_here=True).restore(*ALIASES).use("11:10"))
    with pytest.raises(OperationAborted, match="base backup is missing from timeline"):
        restored()


def test_the_listing_offers_no_command_that_would_fail(site, original):
    lost = lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"))
    site("c", "11:00", is_here=True)
    dialog = Dialog()
    show_other_timelines(dialog)
    listing = "\n".join(dialog.messages)
    assert f"--timeline {original.names['default']}" in listing
    assert f"--timeline {lost.names['default']}" not in listing


def test_the_incomplete_clusters_are_known_to_retention(site, original):
    lost = lose_bases(site("b", "10:00").restore(*ALIASES).use("10:10"), ["other"])
    site("c", "11:00").restore(*ALIASES)
    assert find_incomplete_clusters() == {lost.databases["default"].timeline.cluster_id}
