"""`raftctl recover` loses no log entries, and can be run again after an interruption."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from raftcore.storage.wal import WriteAheadLog
from raftdjango.formats.data_dir import layout
from raftdjango.node.errors import StartupError
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair import recover as recovering
from tests.raftdjango.ops.repair.recovery import recover, run_subcommand
from tests.support.harness import disk_faults
from tests.support.node.nodes import GROUP
from tests.support.node.notes import Notes, log_directory
from tests.support.simulated_nodes.commands import run_command

pytestmark = pytest.mark.extended


@pytest.fixture
def notes(cluster):
    """Write notes through n1, and kill all nodes before n2 has applied the last note."""
    notes = Notes(cluster, "n1")
    notes.write(2)
    cluster.settle()
    cluster["n2"].before_applying = lambda: cluster.pass_time(60)
    notes.write()
    cluster.kill()
    return notes


def assert_cluster_resumes(notes: Notes) -> None:
    assert notes.cluster.start("n1").leader() == "n1"
    notes.through("n1").write()
    notes.assert_everywhere()


@pytest.mark.parametrize("step", range(4))
def test_interrupted_recovery_is_completed_by_the_next_run(cluster, notes, monkeypatch, step):
    """The command fails before it writes the cluster id, before each rename, or before the sync."""
    renamed: list[Path] = []

    def end(*arguments):
        raise OSError("ended here")

    def rename(path: Path, target: Path):
        renamed.append(path)
        if len(renamed) == step:
            end()
        path.replace(target)
        if len(renamed) == 2:
            end()

    with monkeypatch.context() as patch:
        if step == 0:
            patch.setattr(recovering, "_write_cluster_id", end)
        else:
            patch.setattr(recovering.durable, "rename", rename)
        with pytest.raises(OperationAborted, match="ended here"):
            recover(cluster, "n1")
    if step in {1, 2}:
        with pytest.raises(StartupError):
            cluster.start("n1")
    recover(cluster, "n1")
    assert_cluster_resumes(notes)


@pytest.mark.parametrize("part", ["note", "raftdjango_state"])
def test_recover_rejects_corrupt_database_but_accepts_another_members(cluster, notes, part):
    disk_faults.checkpoint(database := cluster.database("n1"))
    disk_faults.overwrite_root(database, part)
    before = database.read_bytes()
    with pytest.raises(OperationAborted, match=r"is corrupt: .* another member's database"):
        recover(cluster, "n1")
    assert database.read_bytes() == before
    cluster.lose_database("n1")
    for path in cluster["n2"].directory.glob("db.*"):
        shutil.copy(path, cluster["n1"].directory)
    recover(cluster, "n1")
    assert_cluster_resumes(notes)


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_inspecting_the_database_keeps_its_last_write_time(cluster, notes, is_checkpointed):
    if is_checkpointed:
        disk_faults.checkpoint(cluster.database("n1"))
    for path in cluster["n1"].directory.glob("db.*"):
        os.utime(path, (10**9, 10**9))
    for _ in range(2):
        found = run_command(cluster["n1"], recovering.read_surviving_state, GROUP)
        assert found.last_written.timestamp() == 10**9


def test_stopping_the_survivor_keeps_its_last_write_time(cluster):
    Notes(cluster, "n1").write(2)
    cluster.settle()
    cluster.kill("n2", "n3")
    cluster.pass_time(30)
    for path in log_directory(cluster, "n1").iterdir():
        os.utime(path, (10**9, 10**9))
    cluster.pass_time(30)
    cluster.stop("n1")
    disk_faults.checkpoint(cluster.database("n1"))
    found = run_command(cluster["n1"], recovering.read_surviving_state, GROUP)
    assert found.last_written.timestamp() == 10**9


@pytest.mark.smoke
def test_recover_keeps_entries_that_are_only_in_the_log(cluster, notes):
    """A power failure or uncommitted entries can leave the log ahead of the database."""
    cluster.lose_database("n1")
    with pytest.raises(OperationAborted, match="not the database of a cluster"):
        recover(cluster, "n1")
    for path in cluster["n2"].directory.glob("db.*"):
        shutil.copy(path, cluster["n1"].directory)
    found = run_command(cluster["n1"], recovering.read_surviving_state, GROUP)
    with closing(WriteAheadLog.open(log_directory(cluster, "n1"))) as log:
        assert found.applied_index < found.last_index == log.last_index
    assert found.last_term > 0
    assert set(found.other_members) == {"n2", "n3"}
    assert (recover(cluster, "n1") / "log").is_dir()
    assert_cluster_resumes(notes)


def test_dry_run_predicts_the_recovery_and_changes_no_file(cluster, notes):
    def read_files():
        # Every reader of a SQLite database updates its `-shm` file.
        return {
            path: (path.read_bytes(), path.stat().st_mtime_ns)
            for path in cluster["n1"].directory.rglob("*")
            if path.is_file() and not path.name.endswith("-shm")
        }

    (cluster.data_dir("n1") / layout.EXIT_REASON).write_text("The disk has failed.")
    before = read_files()
    dialog = run_subcommand(cluster, dry_run=True, yes=True)
    assert read_files() == before
    dialog.confirm.assert_not_called()

    [preview] = dialog.report.call_args.args
    run_subcommand(cluster).report.assert_called_once_with({"recovered": preview["recoverable"]})
    assert_cluster_resumes(notes)


def test_dry_run_fails_while_the_raftnode_is_running(cluster):
    with pytest.raises(OperationAborted, match="running on this machine"):
        run_subcommand(cluster, dry_run=True)
