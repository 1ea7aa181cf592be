"""`raftctl set-aside` empties a stopped node, and keeps every file in a usable state."""

from __future__ import annotations

import errno
import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.cli.commands.repairs import Recover
from raftdjango.formats.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.node.database import quarantine
from raftdjango.node.errors import StartupError
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.utils.files import durable, unsynced
from tests.support.harness import disk_faults
from tests.support.node.nodes import GROUP
from tests.support.node.notes import form_with_notes
from tests.support.simulated_nodes.clockwork import sleep
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.simulated_nodes.set_aside import follow_advice, set_aside

NOBODY = 65534
READER = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
print(connection.execute("SELECT count(*) FROM note").fetchall(), flush=True)
sys.stdin.read()
"""


@pytest.fixture
def cluster():
    """A stopped single node with two databases. The table `recent` exists only in a WAL."""
    with Cluster(1, groups=(GROUP, "ledger")) as cluster:
        form_with_notes(cluster).write(2)
        cluster.stop("n1")
        database = cluster.database("n1")
        with closing(sqlite3.connect(database)) as connection:
            connection.execute("CREATE TABLE recent AS SELECT 1")
            files = {path: path.read_bytes() for path in (database, Path(f"{database}-wal"))}
        for path, content in files.items():
            path.write_bytes(content)
        yield cluster


def contents(directory: Path) -> dict[Path, bytes]:
    """Return the nonempty files, apart from locks and SQLite's shared memory."""
    return {
        path: path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and path.stat().st_size and not path.name.endswith(("lock", "-shm"))
    }


def assert_database_was_kept(database: Path) -> None:
    kept = min(database.parent.glob(f"{database.name}.set-aside-*[0-9]"))
    with closing(sqlite3.connect(kept)) as connection:
        assert connection.execute("SELECT * FROM recent").fetchall() == [(1,)]


def recover(machine) -> None:
    run_command(machine, lambda: Recover(GROUP, Dialog()).run())


@contextmanager
def interrupted_after(module, function: str):
    original = getattr(module, function)

    def fail(*arguments):
        original(*arguments)
        raise OSError(errno.EIO, "Input/output error")

    with (
        mock.patch.object(module, function, fail),
        pytest.raises(OperationAborted, match="run the command again"),
    ):
        yield


def test_corrupt_files_are_kept_unchanged_and_never_overwritten(cluster):
    machine = cluster["n1"]
    disk_faults.write_at(machine.database, 0, b"not a database")
    Path(f"{machine.database}-journal").write_bytes(b"journal")
    for _ in range(3):
        before = contents(machine.directory)
        assert "may be the only copy" in set_aside(machine, "--all")
        after = contents(machine.directory)
        assert sorted(after.values()) == sorted(before.values())
        assert all("set-aside-" in str(path.relative_to(machine.directory)) for path in after)
        assert set_aside(machine, "--all") == "There are no files to set aside."
        cluster.start("n1").await_ready("n1")
        cluster.stop("n1")


@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ("--database ledger", r"ledger"),
        ("--database ledger --only database", r"ledger\.sqlite3"),
        ("--all --only log", r"/log/"),
    ],
)
def test_only_the_selected_files_are_moved(cluster, options, pattern):
    directory = cluster["n1"].directory
    before = contents(directory)
    set_aside(cluster["n1"], options)
    expected = {path for path in before if re.search(pattern, str(path.relative_to(directory)))}
    assert expected
    assert before.keys() - contents(directory).keys() == expected


def test_nothing_is_moved_after_a_declined_prompt_or_a_usage_error(cluster):
    machine = cluster["n1"]
    before = contents(machine.directory)
    dialog = Dialog()
    dialog.confirm = mock.Mock(side_effect=OperationAborted("declined"))
    with pytest.raises(OperationAborted, match="declined"):
        set_aside(machine, "--only database", dialog)
    assert "Use --database to select" in dialog.messages[0]
    assert f"{machine.database} will be moved to" in dialog.messages[1]
    with pytest.raises(UsageError):
        set_aside(machine, "--all --database ledger")
    assert contents(machine.directory) == before


def test_process_that_opens_the_database_during_the_prompt_is_named(cluster):
    command = [sys.executable, "-Sc", READER, cluster.database("n1")]
    with ExitStack() as stack:

        def start_reader(question):
            reader = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(reader).stdout.readline()

        with pytest.raises(OperationAborted, match=r"process \d+ \(python.* open\. First stop"):
            set_aside(cluster["n1"], "--all", mock.Mock(confirm=start_reader))
    set_aside(cluster["n1"], "--all")
    assert_database_was_kept(cluster.database("n1"))


@pytest.mark.parametrize(
    "step",
    [(quarantine, "link_or_copy"), (unsynced, "rename"), (durable, "move")],
    ids=lambda step: step[1],
)
def test_interrupted_command_blocks_the_node_until_it_is_repeated(cluster, step):
    machine = cluster["n1"]
    with interrupted_after(*step):
        set_aside(machine, f"--database {GROUP}")
    # An application process creates the missing database, which deletes any WAL beside it.
    with closing(sqlite3.connect(machine.database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    with pytest.raises(OperationAborted, match="was interrupted"):
        recover(machine)
    with pytest.raises(OperationAborted, match="was interrupted"):
        set_aside(machine, "--database ledger")
    with pytest.raises(StartupError, match="was interrupted") as error:
        cluster.start("n1")
    follow_advice(machine, str(error.value))
    assert_database_was_kept(machine.database)
    cluster.start("n1").await_ready("n1")


def test_links_to_another_disk_stay_in_place(cluster, tmp_path):
    machine = cluster["n1"]
    log = machine.settings.group_dir(GROUP) / "log"
    segments = sorted(contents(log).values())
    shutil.move(f"{machine.database}-wal", tmp_path)
    for path in (log, machine.database):
        path.symlink_to(shutil.move(path, tmp_path))
    with (
        mock.patch("os.rename", side_effect=OSError(errno.EXDEV, "Cross-device link")),
        mock.patch("os.link", side_effect=OSError(errno.EPERM, "No hard links")),
    ):
        set_aside(machine, "--all")
    assert_database_was_kept(tmp_path / machine.database.name)
    (kept_log,) = machine.settings.data_dir.glob(f"_set-aside-*/{GROUP}/log")
    assert sorted(contents(kept_log).values()) == segments
    assert log.is_symlink()
    assert machine.database.is_symlink()
    assert not contents(tmp_path / "log")


def test_recover_continues_without_a_corrupt_log(cluster):
    machine = cluster["n1"]
    notes = cluster.rows("n1")
    disk_faults.flip_a_bit_in_the_middle(machine.settings.group_dir(GROUP) / "log")
    with pytest.raises(OperationAborted, match="is corrupt") as error:
        recover(machine)
    follow_advice(machine, str(error.value))
    recover(machine)
    cluster.start("n1").await_ready("n1")
    assert cluster.rows("n1") == notes


def test_replica_marker_stays_until_all_databases_are_set_aside(cluster):
    machine = cluster["n1"]
    (machine.settings.data_dir / "_replica").write_text("replica")
    set_aside(machine, "--database ledger")
    with pytest.raises(StartupError, match="DATA_DIR of a replica") as error:
        cluster.start("n1")
    follow_advice(machine, str(error.value))
    cluster.start("n1").await_ready("n1")


@pytest.mark.parametrize("options", ["--all", "--only log", "--only database"])
def test_healthy_member_gets_its_data_back(options):
    with Cluster(3) as cluster:
        notes = form_with_notes(cluster)
        notes.write(2)
        cluster.settle()
        with pytest.raises(OperationAborted, match="is running on this machine"):
            set_aside(cluster["n3"], options)
        cluster.stop("n3")
        assert "NODES" not in set_aside(cluster["n3"], options)
        cluster.start("n3").await_ready("n3")
        notes.assert_everywhere()


def test_warning_if_the_other_members_are_not_a_majority():
    with Cluster(3) as cluster:
        form_with_notes(cluster)
        cluster.settle()
        cluster.stop("n2")
        cluster.stop("n3")
        assert "(n1) are not a majority" in set_aside(cluster["n3"], "--all")


def test_warning_covers_each_selected_database():
    with Cluster(3, groups=(GROUP, "ledger")) as cluster:
        cluster.form()
        cluster.stop("n3")
        directory = cluster.settings("n3").group_dir("ledger")
        identity = open_identity(directory, group="ledger", node_id="n3")
        write_identity(directory, with_cluster(identity, bytes(len(identity.cluster_id))))
        output = set_aside(cluster["n3"], "--all")
        assert "Database ledger: These files may be the only copy" in output
        assert output.count("NODES") == 1


def test_emptied_majority_leaves_the_data_to_the_last_member():
    with Cluster(3) as cluster:
        notes = form_with_notes(cluster)
        notes.write(2)
        cluster.settle()
        for name in ("n2", "n3"):
            cluster.stop(name)
            set_aside(cluster[name], "--all")
        cluster.start("n2", "n3")
        sleep(10)
        for name in ("n2", "n3"):
            assert not cluster.status(name)["cluster_id"]
        for name in cluster.names:
            cluster.stop(name)
        recover(cluster["n1"])
        cluster.start()
        for name in cluster.names:
            cluster.await_ready(name)
        notes.assert_everywhere()


def test_root_may_not_create_files_that_the_raftnode_cannot_use(cluster):
    machine = cluster["n1"]
    if os.geteuid() == 0:
        os.chown(machine.settings.data_dir / "lock", NOBODY, NOBODY)
    before = contents(machine.directory)
    with (
        mock.patch("os.geteuid", return_value=0),
        pytest.raises(OperationAborted, match="Run the command as that user"),
    ):
        set_aside(machine, "--all")
    assert contents(machine.directory) == before


def test_lost_and_found_directory_of_a_mount_point_is_not_read(cluster):
    directory = cluster.settings("n1").group_dir(GROUP) / "lost+found"
    directory.mkdir()
    (directory / "#12").touch()
    set_aside(cluster["n1"], "--all")
    assert (directory / "#12").exists()


def test_repeated_command_finishes_a_database_that_is_no_longer_in_the_settings(cluster):
    machine = cluster["n1"]
    del machine.databases["ledger"]
    directory = machine.settings.group_dir("ledger")
    while (directory / "identity.json").exists():
        with interrupted_after(durable, "move"):
            set_aside(machine, "--all")
    set_aside(machine, "--all")
    assert not contents(directory)


def test_former_member_becomes_a_replica_even_with_a_database_named_log():
    with Cluster(1, groups=(GROUP, "log")) as cluster:
        form_with_notes(cluster).write(2)
        machine = cluster.add_replica("r1", follow="n1", start=False)
        open_identity(machine.settings.group_dir("log"), group="log", node_id="r1")
        with pytest.raises(StartupError, match="DATA_DIR of a member") as error:
            cluster.start("r1")
        follow_advice(machine, str(error.value))
        cluster.start("r1").await_ready("r1")
        assert cluster.rows("r1") == cluster.rows("n1")
