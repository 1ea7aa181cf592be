"""`raftctl clone` creates an independent site from cloned disks and leaves the original intact."""

from __future__ import annotations

import itertools
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.cli.commands.clone import Clone
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import StartupError
from raftdjango.ops import clone
from raftdjango.ops.adoption import adopt
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted, UsageError
from tests.support.harness import disk_faults
from tests.support.node.nodes import GROUP, make_table, write
from tests.support.node.notes import log_directory
from tests.support.node.replicas import add_chain, path
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

GROUPS = (GROUP, "ledger")
PRODUCTION = ("n1", "n2", "n3")
STAGING = ("s1", "s2", "s3")
NODES = {f"n{n}": f"http://s{n}" for n in (1, 2, 3)}


@pytest.fixture
def cluster(monkeypatch):
    """The production cluster, with note 1 in each of its two databases."""
    worker = mock.Mock()
    worker.connection.execute = (memory := sqlite3.connect(":memory:")).execute
    worker.connection.local_function_reason.return_value = None
    for module in (adopt, clone):
        monkeypatch.setattr(module, "connections", dict.fromkeys(GROUPS, worker))
    with closing(memory), Cluster(3, groups=GROUPS) as cluster:
        cluster.form()
        for group in GROUPS:
            make_table(cluster.client("n1", group))
        add_note(cluster, "n1", 1)
        cluster.settle()
        yield cluster


def add_note(cluster, name: str, key: int) -> None:
    for group in GROUPS:
        ((cluster.version,),) = cluster.rows(
            name, "SELECT schema_version FROM raftdjango_state", group
        )
        write(cluster, cluster.client(name, group), key)


def assert_notes(cluster, names, keys: list[int]) -> None:
    cluster.assert_equal(*names)
    for name, group in itertools.product(names, GROUPS):
        assert [key for key, _ in cluster.rows(name, group=group)] == keys


def copy_disk(cluster, original: str, name: str, nodes=NODES, node_id: str = ""):
    """Copy a machine's files between two simulation steps, as a disk snapshot would."""
    machine = cluster.add(name, node_id=node_id or original, nodes=nodes)
    for group in GROUPS:
        # Reading the files of an open database would release SQLite's locks on them.
        with (
            closing(sqlite3.connect(cluster.database(original, group))) as source,
            closing(sqlite3.connect(machine.databases[group])) as target,
        ):
            source.backup(target)
    shutil.copytree(cluster.data_dir(original), cluster.data_dir(name))
    return machine


def run_clone(cluster, name: str, dialog: Dialog | None = None, **options) -> str:
    dialog = dialog or Dialog()
    command = Clone(GROUP, dialog, **options)
    Clone.check(command.options)
    run_command(cluster[name], command.run)
    return "\n".join(dialog.messages)


def await_site(cluster, *names: str) -> None:
    def has_all(name: str, group: str) -> bool:
        status = cluster.status(name, group)
        voters = sum(bool(row["voter"]) for row in status.get("members", ()))
        return status.get("ready") and voters == len(names)

    wait_until(lambda: all(has_all(*pair) for pair in itertools.product(names, GROUPS)), "the site")


def stored_values(cluster, name: str, group: str) -> bytes:
    """Return the values of all rows. The file itself may still contain deleted values."""
    tables = cluster.rows(name, "SELECT name FROM sqlite_master WHERE type = 'table'", group)
    return b" ".join(
        value if isinstance(value, bytes) else str(value).encode()
        for (table,) in tables
        for row in cluster.rows(name, f"SELECT * FROM {table}", group)
        for value in row
    )


def assert_independent(cluster, staging, copied: list[int], production: list[int]) -> None:
    await_site(cluster, *staging)
    add_note(cluster, staging[-1], 100)
    add_note(cluster, "n1", 200)
    assert_notes(cluster, staging, [*copied, 100])
    assert_notes(cluster, PRODUCTION, [*production, 200])
    for group in GROUPS:
        old, new = (bytes.fromhex(cluster.status(n, group)["cluster_id"]) for n in ("n1", "s1"))
        assert old[-ORIGIN_BYTES:] != new[-ORIGIN_BYTES:]
        for name in staging:
            content = stored_values(cluster, name, group)
            assert new in content
            assert old not in content
            assert b"http://n" not in content
    assert not any("://s" in cluster.log_of(name) for name in PRODUCTION)
    assert not any("://n" in cluster.log_of(name) for name in staging)


def files_of(machine) -> dict:
    files = (path for path in machine.directory.rglob("*") if path.is_file())
    ignored = ("lock", "claim", "-shm", "-wal")
    found = {path: path.read_bytes() for path in files if not path.name.endswith(ignored)}
    # Ignore empty files, because opening a log creates an empty segment.
    return {path: content for path, content in found.items() if content.strip(b"\0")}


def test_disks_cloned_at_different_times_form_one_site(cluster):
    """s2 and s3 start before the first machine, s1, and could form a majority without it."""
    for key, original in enumerate(("n2", "n1", "n3"), 2):
        add_note(cluster, "n1", key)
        cluster.settle()
        copy_disk(cluster, original, original.replace("n", "s"))
    for name in reversed(STAGING):
        (cluster.data_dir(name) / "copy").write_text("It is a copy.")
        run_clone(cluster, name)
        assert not (cluster.data_dir(name) / "copy").exists()
        cluster.start(name)
        cluster.pass_time(1.5)
    assert_independent(cluster, STAGING, [1, 2, 3], [1, 2, 3, 4])
    cluster.kill(*STAGING)
    cluster.start(*STAGING)
    await_site(cluster, *STAGING)


def test_first_option_selects_the_only_machine_with_data(cluster):
    copy_disk(cluster, "n2", "s2")
    for name in ("s1", "s3"):
        cluster.add(name, node_id=name.replace("s", "n"), nodes=NODES)
    run_clone(cluster, "s2")
    with pytest.raises(OperationAborted, match="raftctl clone --first ID"):
        run_clone(cluster, "s1")
    for name in STAGING:
        run_clone(cluster, name, first="n2")
    cluster.start(*STAGING)
    assert_independent(cluster, STAGING, [1], [1])


def test_clone_keeps_entries_only_in_the_log_unless_it_is_corrupt(cluster):
    for name in ("s1", "s2"):
        copy_disk(cluster, "n1", name, {"n1": f"http://{name}"})
    add_note(cluster, "n1", 2)
    for name in ("s1", "s2"):
        shutil.rmtree(cluster.data_dir(name))
        shutil.copytree(cluster.data_dir("n1"), cluster.data_dir(name))
    segment = min(log_directory(cluster, "s2").glob("*.wal"))
    segment.write_bytes(b"\xff" * 200 + segment.read_bytes()[200:])
    assert "missing" not in run_clone(cluster, "s1")
    assert "The most recent writes to default may be missing" in run_clone(cluster, "s2")
    assert cluster.rows("s2") == [(1, "note 1")]
    cluster.start("s1")
    assert_independent(cluster, ["s1"], [1, 2], [1, 2])


def test_clone_drops_locks_and_tasks_and_accepts_a_new_database(cluster):
    tables = ("raft_outbox", "raft_lock_place", "raft_channel_message")
    machine = copy_disk(cluster, "n3", "s1", {"own": "http://s1"}, node_id="own")
    with closing(sqlite3.connect(machine.database)) as copy:
        for table in tables:
            copy.executescript(
                f"CREATE TABLE {table} (id integer PRIMARY KEY); INSERT INTO {table} VALUES (1)"
            )
    machine.databases["ledger"].unlink()
    with pytest.raises(OperationAborted, match=r"ledger\.sqlite3 is missing, is corrupt"):
        run_clone(cluster, "s1")
    shutil.rmtree(machine.settings.group_dir("ledger"))
    run_clone(cluster, "s1")
    await_site(cluster.start("s1"), "s1")
    assert cluster.rows("s1") == [(1, "note 1")]
    for table in tables:
        assert not cluster.rows("s1", f"SELECT * FROM {table}")


@pytest.mark.parametrize("name", ["s1", "s2"], ids=["first", "other"])
def test_interrupted_clone_blocks_startup_until_it_is_run_again(cluster, name):
    nodes = {"n1": "http://s1", "n2": "http://s2"}
    machines = {
        clone_name: copy_disk(cluster, clone_name.replace("s", "n"), clone_name, nodes)
        for clone_name in STAGING[:2]
    }
    machine = machines[name]
    marker = cluster.data_dir(name) / "copy"
    images = {}

    def keep_image(path) -> None:
        """Save the files that a kill would leave, whenever the directories or databases change."""
        places = [machine.settings.group_dir(group) for group in GROUPS]
        state = (*map(Path.exists, places), *map(is_lost, machine.databases.values()))
        if marker.exists() and state not in images:
            images[state] = shutil.copytree(
                machine.directory, cluster.directory / f"image{len(images)}"
            )

    with mock.patch.object(machine, "before_io", keep_image):
        run_clone(cluster, name)
    assert len(images) > 3
    for image in images.values():
        shutil.rmtree(machine.directory)
        image.rename(machine.directory)
        with pytest.raises(StartupError, match=r"A clone .* was interrupted"):
            cluster.start(name)
        run_clone(cluster, name)
        assert not marker.exists()
        if name == "s1":
            assert all(cluster.rows(name, group=group) == [(1, "note 1")] for group in GROUPS)
    run_clone(cluster, *machines.keys() - {name})
    cluster.start(*machines)
    assert_independent(cluster, list(machines), [1], [1])


def test_clone_on_a_production_machine_changes_nothing(cluster):
    def assert_rejected(words: str, nodes: dict[str, str], dialog=None) -> None:
        machine.settings = replace(settings, nodes=nodes)
        with pytest.raises(OperationAborted, match=words):
            run_clone(cluster, "n1", dialog)
        assert files_of(machine) == before

    machine = cluster["n1"]
    settings = cluster.settings("n1")
    with pytest.raises(OperationAborted, match="is running on this machine"):
        run_clone(cluster, "n1")
    cluster.stop("n1")
    before = files_of(machine)
    assert_rejected("contains addresses of the cluster", settings.nodes)
    assert_rejected(r"\.sqlite3 belongs to: http://n3\. ", NODES | {"other": "http://n3/"})
    assert_rejected(r"\.sqlite3 belongs to: http://n1\. ", {"n1": "http://n1"})
    cluster.network.machines["http://alias"] = cluster["n2"]
    assert_rejected("n2 is running at http://alias", NODES | {"n2": "http://alias"})
    declining = mock.Mock(confirm=mock.Mock(side_effect=OperationAborted("declined")))
    assert_rejected("declined", NODES, declining)


def test_clone_can_be_undone_from_the_files_it_saves(cluster):
    machine = cluster["n1"]
    settings = cluster.settings("n1")
    cluster.kill("n1")
    machine.settings = replace(settings, nodes=NODES)
    for _ in range(3):
        run_clone(cluster, "n1")
    for group, database in machine.databases.items():
        shutil.rmtree(settings.group_dir(group))
        (min(settings.data_dir.glob("_before-clone-*")) / group).rename(settings.group_dir(group))
        min(machine.directory.glob(f"{database.name}.before-clone-*-1")).rename(database)
    machine.settings = settings
    cluster.start("n1").await_ready("n1")
    assert_notes(cluster, PRODUCTION, [1])
    assert "clone of" not in cluster.log_of("n1")


def test_corrupt_database_and_usage_errors_change_nothing(cluster):
    machine = copy_disk(cluster, "n1", "s1")
    disk_faults.overwrite_page(machine.databases["ledger"], 3)
    before = files_of(machine)
    with pytest.raises(OperationAborted, match="is corrupt"):
        run_clone(cluster, "s1")
    for options in (
        {"first": "n9"},
        {"file": str(machine.database)},
        {"as_of": ["51"]},
        {"archive": "directory"},
    ):
        with pytest.raises(UsageError):
            run_clone(cluster, "s1", **options)
    assert files_of(machine) == before


def test_cloned_replica_disks_become_a_member_and_its_replica(cluster):
    add_chain(cluster, cluster.followers()[0], "r1")
    nodes = {"n1": "http://s1"}
    copy_disk(cluster, "r1", "s1", nodes, node_id="n1")
    copy_disk(cluster, "r1", "s2", nodes).follows = ["http://s1"]
    run_clone(cluster, "s1")
    assert run_clone(cluster, "s2").endswith("raftnode --follow http://s1")
    cluster.start("s1", "s2").await_ready("s2")
    assert_independent(cluster, ["s1"], [1], [1])
    wait_until(lambda: len(cluster.rows("s2")) == 2, "the replica to have staging's note")
    assert path(cluster, "s2") == ["n1"]
