"""A busy site never fills its own disks, and a full disk heals by itself."""

import os
import random
import shutil
from contextlib import contextmanager, suppress

import pytest

from tests.support.harness import STEADY, Cluster
from tests.support.sweeps import sweep_seeds
from tests.support.waiting import wait_until
from tests.system.power_cuts import linux

MIB = 1 << 20
MNT_DETACH = 2
SETTINGS = "tests.system.small_disks.busy_settings"
WAL_BYTES_MAX = 128 * MIB
DATA_DIR_BYTES_MAX = 192 * MIB
"""The bounds that docs/guides/machines.md states."""
ORDERS = 1100
"""These orders write 160 MiB to the Raft log, and more to the `-wal` file."""
READERS = {
    "page": (8, 0.2),
    "job": (2, 60),
    "payment": (2, 60),
    "iterator": (2, 60),
    "report": (2, 2),
    "deferred_report": (2, 1),
}
"""For each kind of reader, how many run at once, and for how many seconds each is open."""


@contextmanager
def shop(directory, nodes, disk_mib):
    """Yield a running shop in which each machine has its own disk, in memory."""
    linux.isolate_test_process()
    with Cluster(directory, nodes, django_settings=SETTINGS, forks=False, **STEADY) as cluster:
        disks = [directory / name for name in cluster.names]
        for disk in disks:
            linux.mount("tmpfs", disk, kind="tmpfs", options=f"size={disk_mib}m")
        try:
            cluster.start_and_migrate()
            cluster.worker("n1").call("create_rows")
            yield cluster
        finally:
            for disk in disks:
                linux.call("umount2", os.fsencode(disk), MNT_DETACH)


def size_of(*paths) -> int:
    total = 0
    for path in paths:
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def wal_bytes(cluster, name) -> int:
    return size_of(cluster.directory / name / "db.sqlite3-wal")


def order_within_bounds(cluster, writers: int) -> None:
    """Place the orders through random machines, and watch the files of all machines."""
    workers = [
        cluster.worker(cluster.names[number % len(cluster.names)]) for number in range(writers)
    ]
    for number, worker in enumerate(workers):
        worker.begin("order", f"writer {number}", ORDERS // writers)

    def have_finished() -> bool:
        for name in cluster.names:
            assert wal_bytes(cluster, name) <= WAL_BYTES_MAX
            assert size_of(*cluster.data_dir(name).glob("*/log/*")) <= DATA_DIR_BYTES_MAX
        return all(worker.has_answered for worker in workers)

    wait_until(have_finished, "the orders", 600)
    assert [worker.result()[2] for worker in workers] == [None] * writers


def run_readers(cluster, kinds_by_machine, writers):
    readers = {name: cluster.worker(name) for name in kinds_by_machine}
    for name, kinds in kinds_by_machine.items():
        for kind in kinds:
            readers[name].call("start_readers", kind, *READERS[kind])
    order_within_bounds(cluster, writers)
    for reader in readers.values():
        assert reader.call("stop_readers") == []
    cluster.settle()
    cluster.assert_equal()


def test_the_files_stay_bounded_beside_all_kinds_of_reader(tmp_path):
    with shop(tmp_path, nodes=1, disk_mib=2000) as cluster:
        run_readers(cluster, {"n1": READERS}, writers=1)


@sweep_seeds(8, quick=0)
def test_the_files_stay_bounded_in_a_random_mix(tmp_path, seed):
    rng = random.Random(seed)
    with shop(tmp_path, nodes=3, disk_mib=2000) as cluster:
        kinds_by_machine = {name: [] for name in cluster.names}
        for kind in rng.sample(sorted(READERS), rng.randint(3, len(READERS))):
            kinds_by_machine[rng.choice(cluster.names)].append(kind)
        run_readers(cluster, kinds_by_machine, writers=rng.randint(1, 4))


def problems(cluster, name) -> dict[str, str]:
    found = cluster.await_status(name)["health"]["problems"]
    return {problem["code"]: problem["text"] for problem in found}


@pytest.mark.parametrize(
    ("nodes", "restarts"),
    [(1, True), *(pytest.param(3, restarts, marks=pytest.mark.slow) for restarts in (False, True))],
)
def test_full_disks_heal_once_the_readers_end(tmp_path, nodes, restarts):
    with shop(tmp_path, nodes, disk_mib=160) as cluster:
        readers = [cluster.worker(name) for name in cluster.names]
        for reader in readers:
            reader.call("start_readers", "report", 1, 3600)
        writer = cluster.worker("n1")
        confirmed, _, error = writer.call("order", "before", ORDERS)
        assert "disk is full" in error
        if restarts:
            cluster.kill()
            cluster.start()
        found = wait_until(
            lambda: "disk_full" in (found := problems(cluster, "n1")) and found, "the problem"
        )
        assert "stuck_entry" not in found
        assert shutil.disk_usage(tmp_path / "n1").free > 0

        for reader in readers:
            assert reader.call("stop_readers") == []
        for name in cluster.names:
            cluster.await_ready(name)
        later, _, error = writer.call("order", "after", 300)
        assert error is None
        cluster.settle()
        cluster.assert_equal()
        assert set(writer.call("order_names")) >= {*confirmed, *later}
        wait_until(lambda: not problems(cluster, "n1"), "a healthy status")


@pytest.mark.slow
def test_the_status_names_the_process_of_an_endless_reader(tmp_path):
    with shop(tmp_path, nodes=1, disk_mib=2000) as cluster:
        innocent = cluster.worker("n1")
        innocent.call("start_readers", "page", *READERS["page"])
        culprit = cluster.worker("n1")
        culprit.call("start_readers", "report", 1, 3600)
        writer = cluster.worker("n1")
        assert writer.call("order", "large", 500)[2] is None

        def write_and_look():
            assert writer.call("order", "more", 1)[2] is None
            return problems(cluster, "n1").get("long_reader")

        text = wait_until(write_and_look, "the problem")
        assert f"process {culprit.call('process_id')} (" in text
        assert f"process {innocent.call('process_id')} (" not in text

        cluster.dismiss_workers(culprit)
        wait_until(lambda: not problems(cluster, "n1"), "a healthy status")
        assert wal_bytes(cluster, "n1") < WAL_BYTES_MAX / 2
