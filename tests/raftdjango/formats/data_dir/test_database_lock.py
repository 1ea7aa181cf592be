"""A node refuses to start if its `NAME` is another node's database."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftdjango.conf import ENGINE
from raftdjango.formats.data_dir.database_lock import DatabaseInUse, DatabaseLock
from raftdjango.node.errors import StartupError
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair import recover, vacuum
from raftdjango.utils.files import unsynced
from tests.support.node.nodes import GROUP, make_table, write
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until
from tests.system.recipes.page import Page

pytestmark = pytest.mark.extended

USING = "is in use by n1 .*change this node.s NAME in DATABASES"


@pytest.mark.parametrize("is_link", [False, True])
def test_node_rejects_a_shared_database_but_starts_with_its_own(is_link):
    with Cluster(groups=[GROUP, "files"]) as cluster:
        own = cluster.database("n2", "files")
        shared = cluster.database("n1", "files")
        if is_link:
            own.symlink_to(shared)
        else:
            cluster["n2"].databases["files"] = shared
        cluster.start("n1")
        with pytest.raises(StartupError, match=USING) as rejected:
            cluster.start("n2")
        assert f"{shared}" in f"{rejected.value}"
        assert list(cluster["n2"].directory.iterdir()) == [own] * is_link

        own.unlink(missing_ok=True)
        cluster["n2"].databases["files"] = own
        cluster.form().assert_equal()


@pytest.mark.parametrize(
    ("page", "mark"), [("guides/files.md", "import configure"), ("guides/shards.md", "shard_data")]
)
def test_the_manual_gives_each_node_of_the_tutorial_its_own_files(page, mark):
    block = next(snippet for snippet in Page(page).untaken if mark in snippet)
    databases = {"default": {"ENGINE": ENGINE, "NAME": Path("/site/n2/db.sqlite3")}}
    settings = {"INSTALLED_APPS": [], "DATABASES": databases, "DATABASE_ROUTERS": []}
    exec(block, settings)
    databases = settings["DATABASES"]
    assert len(databases) > 1
    assert {database["NAME"].parent for database in databases.values()} == {Path("/site/n2")}


def test_only_one_of_two_nodes_sharing_a_database_starts():
    with Cluster() as cluster:
        cluster["n2"].databases[GROUP] = cluster.database("n1")
        machines = cluster.start("n1", "n2", wait=False)["n1"], cluster["n2"]
        wait_until(
            lambda: all(machine.has_started or machine.startup_error for machine in machines),
            "both",
        )
        (running,) = cluster.running
        (rejection,) = filter(None, (machine.startup_error for machine in machines))
        assert f"is in use by {running}" in f"{rejection}"


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        cluster.version = make_table(cluster.form().client("n1"))
        write(cluster, cluster.client("n1"), 1)
        cluster.settle()
        yield cluster
        cluster.assert_equal()


def test_database_lock_applies_to_replicas(cluster):
    replica = cluster.add_replica("r1", "n2", start=False)
    replica.databases[GROUP] = cluster.database("n1")
    with pytest.raises(StartupError, match=USING):
        cluster.start("r1")
    replica.databases[GROUP] = replica.database
    cluster.start("r1").await_ready("r1")

    cluster.stop("n3")
    cluster["n3"].databases[GROUP] = replica.database
    with pytest.raises(StartupError, match="is in use by r1"):
        cluster.start("n3")
    cluster["n3"].databases[GROUP] = cluster["n3"].database
    cluster.start("n3")


def test_database_created_by_healing_is_locked(cluster):
    cluster.stop("n3")
    cluster.lose_database("n1")
    wait_until(lambda: "was deleted" in cluster.log_of("n1"), "n1 to miss its file")
    cluster.await_ready("n1")
    cluster["n3"].databases[GROUP] = cluster.database("n1")
    with pytest.raises(StartupError, match=USING):
        cluster.start("n3")
    # n3 then resyncs, as a member must after it has shared a file.
    cluster["n3"].databases[GROUP] = cluster["n3"].database
    cluster.lose_database("n3")
    cluster.start("n3").await_ready("n3")
    assert cluster.rows("n3") == [(1, "note 1")]


def recover_alone():
    with recover.node_stopped():
        recover.recover(recover.read_surviving_state(GROUP))


@pytest.mark.parametrize("command", [recover_alone, lambda: vacuum.vacuum(GROUP)])
def test_commands_leave_the_file_of_another_node_alone(cluster, command):
    cluster.stop("n3")
    cluster["n3"].databases[GROUP] = cluster.database("n1")
    with pytest.raises(OperationAborted, match=USING):
        run_command(cluster["n3"], command)
    cluster["n3"].databases[GROUP] = cluster["n3"].database
    cluster.start("n3")


def test_lock_is_released_when_the_node_exits(cluster):
    cluster.kill("n1")
    cluster.start("n1").stop("n1")
    assert not list(cluster["n1"].directory.glob(".*"))
    cluster.start("n1")


def test_lock_is_exclusive_if_its_holder_exits_while_another_node_starts(tmp_path, monkeypatch):
    database = tmp_path / "db"
    holders = [DatabaseLock(database, "n1", tmp_path)]
    open_descriptor = unsynced.open_descriptor

    def open_and_release(path):
        descriptor = open_descriptor(path)
        if holders:
            holders.pop().release()
        return descriptor

    monkeypatch.setattr(unsynced, "open_descriptor", open_and_release)
    lock = DatabaseLock(database, "n2", tmp_path)
    with pytest.raises(DatabaseInUse, match="in use by n2"):
        DatabaseLock(database, "n3", tmp_path)
    lock.release()
