"""`raftctl recover` keeps every write that survives behind a gap, and names the missing entries."""

from __future__ import annotations

from random import Random
from unittest import mock

import pytest

from raftdjango.formats.entries import BlindInsert, BlindUpdate, WriteSet
from raftdjango.node.errors import StartupError
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair import log_gap
from raftdjango.ops.repair import recover as recovering
from raftdjango.ops.repair.recover import read_surviving_state
from tests.raftdjango.ops.repair.recovery import run_subcommand
from tests.support.harness import applied_index, disk_faults
from tests.support.node.members import change, formed
from tests.support.node.nodes import GROUP, NOTES, run_sql
from tests.support.node.notes import ENOUGH, Notes, await_compaction, await_reason
from tests.support.simulated_nodes.commands import run_command
from tests.support.sweeps import sweep_seeds

pytestmark = pytest.mark.usefixtures("small_logs")


class Site:
    """Notes in a cluster, and a copy of the database from before each note."""

    def __init__(self, cluster, count: int = 2 * ENOUGH + 4) -> None:
        self.cluster = cluster
        self.notes = Notes(cluster, "n1")
        self.copies = []
        self.index_by_note = {}
        for _ in range(count):
            disk_faults.checkpoint(cluster.database("n1"))
            self.copies.append(cluster.database("n1").read_bytes())
            self.notes.write()
            self.index_by_note[self.notes.written] = applied_index(cluster.database("n1"))
        cluster.settle()
        await_compaction(cluster, beyond=self.index_by_note[ENOUGH])

    def discard_commits(self, name: str, kept_notes: int = 0) -> None:
        self.cluster.lose_database(name)
        self.cluster.database(name).write_bytes(self.copies[kept_notes])

    def gap(self) -> log_gap.LogGap | None:
        return run_command(self.cluster["n1"], read_surviving_state, GROUP).gap

    def assert_has_all_notes_except(self, missing: range) -> None:
        self.cluster.start("n1")
        keys = [key for (key,) in self.cluster.rows("n1", "SELECT id FROM note ORDER BY id")]
        assert keys
        assert keys == [key for key, index in self.index_by_note.items() if index not in missing]


@pytest.fixture
def site():
    with formed(1) as cluster:
        yield Site(cluster)


def output(dialog) -> str:
    return " ".join(call.args[0] for call in dialog.say.mock_calls + dialog.warn.mock_calls)


@sweep_seeds(40, quick=3)
def test_only_the_entries_that_are_reported_as_missing_are_lost(site, seed):
    site.cluster.kill()
    site.discard_commits("n1", kept_notes=Random(seed).randrange(len(site.copies)))
    gap = site.gap()
    missing = gap.missing if gap else range(0)
    dialog = run_subcommand(site.cluster, skip_missing=bool(missing))
    [recovered] = dialog.report.call_args.args[0]["recovered"]
    assert recovered["missing_entries"] == len(missing)
    site.assert_has_all_notes_except(missing)


def test_a_gap_that_is_still_in_the_files_of_the_log_needs_no_consent(site):
    site.cluster.kill()
    site.discard_commits("n1")
    first_index = site.gap().compacted[0].index
    kept_notes = sum(index < first_index for index in site.index_by_note.values())
    site.discard_commits("n1", kept_notes)
    assert "No write will be missing." in output(run_subcommand(site.cluster))
    site.assert_has_all_notes_except(range(0))


def test_the_advice_of_a_single_node_leads_to_its_later_writes(site):
    cluster = site.cluster
    cluster.stop("n1")
    site.discard_commits("n1")
    with pytest.raises(StartupError, match="To keep the later writes, remove") as stopped:
        cluster.start()
    (cluster.directory / str(stopped.value).partition("remove ")[2].partition(" ")[0]).unlink()
    with pytest.raises(StartupError, match="raftctl recover --dry-run"):
        cluster.start()

    missing = site.gap().missing
    preview = output(run_subcommand(cluster, dry_run=True))
    assert f"No copy of entries {missing[0]} to {missing[-1]} was found" in preview
    assert "raftctl recover --skip-missing" in preview
    with pytest.raises(OperationAborted, match="Nothing was changed, because entries are missing"):
        run_subcommand(cluster, yes=True)
    assert cluster.database("n1").read_bytes() == site.copies[0]
    run_subcommand(cluster, skip_missing=True)
    site.assert_has_all_notes_except(missing)


def test_writes_that_may_depend_on_a_missing_entry_are_listed(site):
    cluster = site.cluster
    change(cluster, "n1", WriteSet(cluster.version, (BlindUpdate(NOTES, ((1,),), ((1, "x"),)),)))
    update_index = applied_index(cluster.database("n1"))
    insert = BlindInsert(NOTES, (1,), ("new",), without_key=True)
    change(cluster, "n1", WriteSet(cluster.version, (insert,)))
    cluster.kill()
    site.discard_commits("n1")
    text = output(run_subcommand(cluster, dry_run=True))
    assert f"depend on a missing write:\n  * entry {update_index}: note\n" in text
    assert "any rows that refer to them:\n  * note" in text


def test_a_missing_migration_does_not_cost_the_later_writes():
    with formed(1) as cluster:
        disk_faults.checkpoint(cluster.database("n1"))
        outdated = cluster.database("n1").read_bytes()
        cluster.version = run_sql(cluster.client("n1"), "CREATE TABLE other (id PRIMARY KEY)")
        site = Site(cluster)
        site.copies[0] = outdated
        cluster.kill()
        site.discard_commits("n1")
        missing = site.gap().missing
        assert "probably from a migration" in output(run_subcommand(cluster, dry_run=True))
        run_subcommand(cluster, skip_missing=True)
        site.assert_has_all_notes_except(missing)


@pytest.mark.parametrize("step", ["copy_into", "start_new_cluster"])
def test_an_interrupted_recovery_is_not_served_and_can_be_completed(site, monkeypatch, step):
    cluster = site.cluster
    cluster.kill()
    site.discard_commits("n1")
    missing = site.gap().missing
    with monkeypatch.context() as patch:
        patch.setattr(recovering, step, mock.Mock(side_effect=OSError("interrupted")))
        with pytest.raises(OperationAborted, match="interrupted"):
            run_subcommand(cluster, skip_missing=True)
    with pytest.raises(StartupError):
        cluster.start()
    assert not list(cluster["n1"].directory.glob("*.recovering*"))
    assert "No write will be missing" not in output(run_subcommand(cluster, skip_missing=True))
    site.assert_has_all_notes_except(missing)


@pytest.mark.extended
def test_members_that_all_have_a_gap_advise_a_recovery(cluster):
    site = Site(cluster)
    cluster.kill()
    for name in cluster.names:
        site.discard_commits(name)
    cluster.start(wait=False)
    for name in cluster.names:
        reason = await_reason(cluster, name, "raftctl recover --dry-run")
        assert "Don't wipe this machine" in reason
    cluster.pass_time(30)
    for name in cluster.names:
        cluster.stop(name)
    missing = site.gap().missing
    run_subcommand(cluster, skip_missing=True)
    site.assert_has_all_notes_except(missing)


@pytest.mark.extended
def test_one_intact_member_heals_the_other_two(cluster):
    site = Site(cluster)
    cluster.kill()
    site.discard_commits("n1")
    site.discard_commits("n2")
    cluster.start()
    site.notes.write()
    site.notes.assert_everywhere()
