"""A running cluster can be upgraded from each supported release, and rejects older releases."""

from __future__ import annotations

import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftdjango.formats.wire.releases import (
    OLDEST_SUPPORTED,
    describe_old_app_release,
    describe_old_release,
)
from tests.support.harness import ROOT, Cluster, Worker, WorkerError, releases
from tests.support.harness.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs("git")


@pytest.fixture(scope="module", params=releases.SUPPORTED)
def previous(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source tree of a supported release, with the current workload scripts."""
    root = releases.unpack(request.param, tmp_path_factory.mktemp("previous"))
    shutil.copy(Path(__file__).with_name("upgrading.py"), root / "tests/system/cluster")
    return root


class Load:
    """Runs `upgrading.work_until` in one application process per machine."""

    def __init__(self, cluster: Cluster, reader: Worker) -> None:
        self._cluster = cluster
        self._reader = reader
        self._pause_file = cluster.directory / "pause"
        self._running: dict[str, tuple[str, Worker]] = {}
        self.keys: dict[str, list[int]] = {}

    def start(self, machine: str, age: str) -> None:
        name = f"{age} {machine}"
        stop = str(self._cluster.directory / name)
        with self._reduced():
            worker = self._cluster.worker(machine)
        self._running[machine] = name, worker.begin("work_until", stop, str(self._pause_file), name)

    @contextmanager
    def _reduced(self) -> Iterator[None]:
        """Write only occasionally, because the full load would starve a starting process."""
        self._pause_file.touch()
        yield
        self._pause_file.unlink()

    def stop(self, machine: str) -> None:
        name, worker = self._running.pop(machine)
        (self._cluster.directory / name).touch()
        self.keys[name] = worker.result()

    def upgrade(self, machine: str, *, worker_first: bool = False) -> None:
        """Upgrade a machine's raftnode and application process, with writes in between."""
        cluster = self._cluster
        cluster.roots[machine] = ROOT
        for is_worker in (worker_first, not worker_first):
            if is_worker:
                self.stop(machine)
                self.start(machine, "new")
            else:
                assert cluster.stop(machine) == 0
                with self._reduced():
                    cluster.start(machine)
                    cluster.await_status(machine)
                cluster.leader()
                cluster.await_ready(machine)
            self.progress()

    def progress(self) -> None:
        """Wait until every process has completed three more rounds."""
        workers = self._running.values()
        goals = {name: len(self._reader.call("work_of", name)) + 3 for name, _ in workers}

        def reached() -> bool:
            for _, worker in workers:
                assert not worker.has_answered, worker.result()
            return all(len(self._reader.call("work_of", name)) >= n for name, n in goals.items())

        wait_until(reached, "progress of all workers", pause_s_min=0.2)


def test_no_write_fails_during_an_upgrade(bare_cluster: Cluster, previous: Path) -> None:
    cluster = bare_cluster
    cluster.django_settings = "tests.system.cluster.settings.replicas"
    cluster.files.append("ledger.sqlite3")
    cluster.add_replica("r1", follow="n1", start=False)
    cluster.add_replica("r2", follow="n2", start=False)
    # This also starts the harness's fork server. Under load, its imports could delay the first
    # upgraded raftnode for longer than a write waits.
    reader = cluster.worker("n1")
    cluster.roots = dict.fromkeys(cluster.machines, previous)
    cluster.start(*cluster.machines)
    cluster.await_level("n1")
    first = cluster.worker("n1")
    for alias in cluster.databases:
        first.call("command", "migrate", "--run-syncdb", "--skip-checks", "--database", alias)
    first.call("create_item", "shared")
    first.call("make_accounts", ["shared"], 0)
    cluster.settle()
    load = Load(cluster, reader)
    for name in cluster.machines:
        load.start(name, "old")
    load.progress()

    # In this order, each release's replicas, raftnodes and application processes get to work with
    # the processes of the other release.
    load.upgrade("r1")
    load.upgrade("n1")
    for leader in ("n1", "n3"):
        if cluster.leader() != leader:
            cluster.raftctl("n1", "transfer", leader, "--database", "default")
        load.progress()
    load.upgrade("n2", worker_first=True)
    load.upgrade("n3")
    load.upgrade("r2", worker_first=True)
    first.call("create_item", "by an old worker that was idle meanwhile")

    for name in cluster.machines:
        load.stop(name)
    cluster.settle()
    cluster.assert_equal(*cluster.machines)
    rounds = sum(map(len, load.keys.values()))
    for name, keys in load.keys.items():
        assert reader.call("work_of", name) == sorted(keys)
        assert reader.call("balances", name) == [len(keys)]
        assert len(reader.call("items", name)) == len(keys)
        assert reader.call("count_in_ledger", name) == len(keys)
    assert reader.call("items", "shared") == {"shared": rounds}
    assert reader.call("balances", "shared") == [rounds]
    assert "works only with" not in "".join(map(cluster.log_of, cluster.machines))
    cluster.assert_quiet_logs()


def test_both_releases_send_and_receive_files_of_many_chunks(
    bare_cluster: Cluster, previous: Path
) -> None:
    cluster = bare_cluster
    file = bare_cluster.directory / "file.sqlite3"
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("CREATE TABLE large (id INTEGER PRIMARY KEY, data BLOB)")
        connection.execute("INSERT INTO large VALUES (1, randomblob(7000000))")
        connection.commit()
    cluster.roots["n1"] = previous
    cluster.start()
    for name in cluster.names:
        cluster.await_level(name)
    for name in ("n1", "n2"):
        assert "another member" not in cluster.raftctl(name, "restore", str(file), "--yes")
    cluster.settle()
    for name, other in (("n1", "n[23]"), ("n2", "n1")):
        cluster.raftctl("n3", "resync", name, "--yes")
        assert re.search(f"Downloaded a snapshot from {other}", cluster.log_of(name))
        cluster.settle()
    cluster.assert_equal()
    cluster.assert_quiet_logs()


def go_through_the_oldest_supported_release(cluster: Cluster, previous: Path) -> None:
    for root in (previous, ROOT):
        for name in cluster.names:
            assert cluster.stop(name) == 0
            cluster.roots[name] = root
            cluster.start(name)
            cluster.await_ready(name)
            cluster.worker(name).call("create_item", f"advice {name} {root.name}")
            cluster.dismiss_workers()


def stop_all(cluster: Cluster, previous: Path) -> None:
    for name in cluster.names:
        assert cluster.stop(name) == 0
    cluster.roots |= dict.fromkeys(cluster.names, ROOT)
    cluster.start()


def ask_to_join(cluster: Cluster, name: str, root: Path, answer: str) -> None:
    """Start another machine with `--join`, and wait until its log contains `answer`."""
    (cluster.directory / name).mkdir()
    cluster.nodes_setting[name] = cluster.urls | {name: f"http://127.0.0.1:{free_ports(1)[0]}"}
    cluster.roots[name] = root
    cluster.start(name, options=["--join"])
    wait_until(lambda: answer in cluster.log_of(name), f"{name} to be rejected")
    cluster.kill(name)


def ask_to_follow(cluster: Cluster, name: str, root: Path, answer: str) -> None:
    """Start a replica of n1, and wait until its log contains `answer`."""
    cluster.add_replica(name, follow="n1", start=False)
    cluster.roots[name] = root
    cluster.start(name)
    wait_until(lambda: answer in cluster.log_of(name), f"{name} to be rejected")
    cluster.kill(name)


def rejection_message(worker: Worker, *script: object) -> str:
    with pytest.raises(WorkerError) as raised:
        worker.call(*script)
    assert raised.value.kind == "ClusterUnavailable"
    return raised.value.message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "advice"), [("0.1", stop_all), ("0.8", go_through_the_oldest_supported_release)]
)
@pytest.mark.parametrize("previous", [OLDEST_SUPPORTED], indirect=True)
def test_older_releases_are_rejected_and_the_advice_works(
    bare_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory, previous: Path, release, advice
) -> None:
    cluster = bare_cluster
    version = "" if release in releases.UNNUMBERED else f"{release}.0"
    old_node = describe_old_release("This machine's raftnode", version)
    old_peer = describe_old_release("Node 'n1'", version)
    old = releases.unpack(release, tmp_path_factory.mktemp("old"))
    cluster.roots = dict.fromkeys(cluster.names, old)
    cluster.start()
    at_n1, at_n2 = cluster.worker("n1"), cluster.worker("n2")
    wait_until(lambda: "is ready" in cluster.log_of("n1"), "n1 to be ready")
    at_n1.call("migrate")
    at_n1.call("create_item", "kept 1")
    cluster.assert_equal()

    # The new release is installed, but the raftnode has not been restarted yet.
    cluster.roots["n3"] = ROOT
    assert old_node in rejection_message(cluster.worker("n3"), "create_item", "rejected")
    assert old_node in cluster.manage("n3", "raftctl", "status").stderr
    can_add_machines = release != "0.1"  # Release 0.1 supported neither `--join` nor replicas.
    if can_add_machines:
        ask_to_join(cluster, "n4", ROOT, old_peer)
        ask_to_follow(cluster, "r1", ROOT, describe_old_release("Node 'source'", version))

    def upgrade(name: str) -> None:
        assert cluster.stop(name) == 0
        cluster.roots[name] = ROOT
        cluster.start(name)
        wait_until(
            lambda: old_peer in cluster.await_status(name)["peer_faults"].get("n1", ""),
            f"{name} to reject n1",
        )
        assert old_peer in cluster.log_of(name)

    # The old cluster continues without the node that has skipped a release.
    upgrade("n3")
    last_index = cluster.await_status("n3")["last_index"]
    at_n1.call("create_item", "kept 2")
    assert old_peer in cluster.raftctl("n3", "status")
    status = cluster.await_status("n3")
    assert (status["leader"], status["last_index"]) == (None, last_index)

    # A majority of upgraded nodes continues without the old node, and rejects old application
    # processes.
    old_worker = describe_old_app_release(version)
    upgrade("n2")
    cluster.await_ready("n2")
    assert old_worker in rejection_message(at_n2, "create_item", "rejected")
    assert old_worker in rejection_message(at_n2, "four_tables", "rejected")
    assert old_worker in cluster.log_of("n2")
    assert old_worker in cluster.raftctl("n2", "status")
    cluster.worker("n2").call("create_item", "kept 3")

    cluster.dismiss_workers()
    advice(cluster, previous)
    for name in cluster.names:
        cluster.await_level(name)
    cluster.settle()
    if can_add_machines:
        ask_to_follow(cluster, "r2", old, describe_old_release("Node 'replica'", version))
        ask_to_join(cluster, "n5", old, describe_old_release("Node 'n5'", version))
    worker = cluster.worker("n1")
    worker.call("create_item", "kept 4")
    assert sorted(worker.call("items", "kept")) == [f"kept {n}" for n in (1, 2, 3, 4)]
    assert worker.call("items", "rejected") == {}
    assert [row["id"] for row in cluster.await_status("n1")["members"]] == cluster.names
    cluster.assert_equal()
    cluster.assert_quiet_logs()
