"""A migration that does not fit on every member is rejected before it is proposed."""

import os
import re
import shutil
import sqlite3
import threading
from contextlib import closing, contextmanager

import pytest

from raftdjango.utils.manual.topics import Manual
from tests.support.harness import Cluster, WorkerError, releases
from tests.support.waiting import wait_until
from tests.system.power_cuts import linux
from tests.system.small_disks.books.scripts import OPERATIONS, WRITES

MIB = 1 << 20
MNT_DETACH = 2
DISK_MIB = 1024
RESERVE_MIB = 64
ROWS = 12_000
TABLE_MIB = 12
LOW_MIB = 70
SHORTAGE = r"The machine (\w+) needs (\d+) MiB of free space"


class Site(Cluster):
    """Each machine has a disk of its own, whose free space a test can set."""

    def __init__(self, directory, size):
        linux.isolate_test_process()
        settings = "tests.system.small_disks.books.settings"
        # A fork server that an earlier test has started would not see these mounts.
        super().__init__(
            directory, size, django_settings=settings, forks=False, COMMIT_TIMEOUT_S=60
        )
        self.files.append("other.sqlite3")

    def _create_machine(self, name):
        super()._create_machine(name)
        linux.mount("tmpfs", self.directory / name, kind="tmpfs", options=f"size={DISK_MIB}m")

    def close(self):
        super().close()
        for name in self.machines:
            linux.call("umount2", os.fsencode(self.directory / name), MNT_DETACH)

    def populate(self, rows=ROWS):
        """Start the site, and return an application process on n1."""
        self.start()
        for name in self.names:
            self.await_level(name)
        worker = self.worker("n1")
        worker.call("populate", rows)
        self.settle()
        return worker

    def free_mib(self, name):
        return shutil.disk_usage(self.directory / name).free / MIB

    def wal_mib(self, name):
        return (self.directory / name / "db.sqlite3-wal").stat().st_size / MIB

    def member(self, name):
        return next(row for row in self.await_status("n1")["members"] if row["id"] == name)

    def leave_free(self, name, mebibytes):
        """Resize a file that takes up the rest of a disk, and wait until n1 has heard of it."""
        with (self.directory / name / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, int((self.free_mib(name) - mebibytes) * MIB))

        def is_reported():
            return abs((self.member(name)["free_bytes"] or 0) / MIB - self.free_mib(name)) < 0.5

        if name in self.names and name != "n1":
            wait_until(is_reported, "the report of the free space", pause_s_min=0.1)

    @contextmanager
    def least_free_mib(self, name):
        """Yield a list whose only item is the least free space that a disk has had."""
        least = [self.free_mib(name)]
        is_done = threading.Event()

        def watch():
            while not is_done.wait(0.001):
                least[0] = min(least[0], self.free_mib(name))

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield least
        finally:
            is_done.set()
            thread.join()

    def assert_never_full(self):
        self.assert_equal()
        for name in self.running:
            assert "disk is full" not in self.log_of(name)


def rejection(worker, *script):
    with pytest.raises(WorkerError, match="not enough disk space") as raised:
        worker.call(*script)
    return raised.value


def shortages(error):
    """Return the MiB that each machine needs, according to an error."""
    return {name: int(needed) for name, needed in re.findall(SHORTAGE, error.message)}


def follow_advice(site, error):
    for name, needed in shortages(error).items():
        site.leave_free(name, needed + 1)


def quick(name):
    return name if name == "rebuild" else pytest.param(name, marks=pytest.mark.slow)


@pytest.mark.parametrize("name", [quick(name) for name in OPERATIONS | WRITES if name != "small"])
def test_the_advised_space_is_enough_and_not_far_too_much(tmp_path, name):
    with Site(tmp_path, 2) as site:
        worker = site.populate()
        site.leave_free("n2", LOW_MIB)
        error = rejection(worker, "change", name)
        assert error.kind == ("CommandError" if name in OPERATIONS else "NotEnoughSpace")
        assert list(shortages(error)) == ["n2"]
        assert re.search(f"but has ({LOW_MIB - 1}|{LOW_MIB}) MiB", error.message)
        assert Manual().find(re.search(r"help (\S+)'", error.message)[1])
        assert worker.call("count") == ROWS

        follow_advice(site, error)
        free = site.free_mib("n2")
        with site.least_free_mib("n2") as least:
            worker.call("change", name)
            site.settle()
        assert least[0] >= RESERVE_MIB
        assert free - RESERVE_MIB < 5 * TABLE_MIB
        site.assert_never_full()


def test_a_low_disk_allows_small_writes_and_a_member_that_is_down_blocks_nothing(tmp_path):
    with Site(tmp_path, 3) as site:
        worker = site.populate()
        site.leave_free("n1", LOW_MIB)
        site.leave_free("n3", LOW_MIB)
        worker.call("migrate", "small")
        assert worker.call("update_one") == 1

        site.leave_free("n1", 2 * RESERVE_MIB)
        assert list(shortages(rejection(worker, "migrate", "rebuild"))) == ["n3"]
        site.kill("n3")
        wait_until(lambda: site.member("n3")["state"] == "down", "n3 to be down", pause_s_min=0.1)
        worker.call("migrate", "rebuild")


def test_the_temporary_files_of_a_local_run_may_use_the_reserve(tmp_path):
    with Site(tmp_path, 3) as site:
        worker = site.populate(100)
        with closing(sqlite3.connect(site.directory / "n2/db.sqlite3")) as local_run:
            local_run.execute("BEGIN IMMEDIATE")
            site.leave_free("n2", RESERVE_MIB / 2)
            assert worker.call("update_one") == 1
            wait_until(lambda: not site.status("n2")["ready"], "n2 to wait", pause_s_min=0.1)
            (site.directory / "n2/filler").unlink()
        site.assert_equal()
        # The other database has no local run. It rightly pauses if it gets an entry meanwhile, as
        # it does when the leaders are balanced.
        lines = "".join(map(site.log_of, site.running)).splitlines()
        assert [
            line for line in lines if "disk is full" in line and "Group other" not in line
        ] == []


@pytest.mark.slow
def test_the_pages_of_the_local_run_are_not_counted_twice(tmp_path):
    with Site(tmp_path, 1) as site:
        worker = site.populate(3 * ROWS)
        site.leave_free("n1", RESERVE_MIB + 3 * TABLE_MIB)
        error = rejection(worker, "migrate", "rebuild")
        # Start again without the pages that the rejected run has left in the file.
        site.dismiss_workers()
        site.stop("n1")
        site.start()
        site.await_ready("n1")
        wait_until(lambda: site.wal_mib("n1") < 1, "an empty -wal file")
        follow_advice(site, error)
        site.worker("n1").call("migrate", "rebuild")
        site.assert_never_full()


@pytest.mark.slow
def test_a_local_run_that_fills_the_disk_leaves_the_site_working(tmp_path):
    with Site(tmp_path, 1) as site:
        worker = site.populate(11 * ROWS)
        site.leave_free("n1", 2 * TABLE_MIB + RESERVE_MIB + 6)
        error = rejection(worker, "migrate", "rebuild")
        assert error.kind == "CommandError"
        assert "filled the disk of the machine n1" in error.message
        wait_until(lambda: site.wal_mib("n1") < 1, "an empty -wal file")
        site.await_ready("n1")
        assert worker.call("update_one") == 1

        site.leave_free("n1", int(re.search(r"at least (\d+) MiB", error.message)[1]))
        worker.call("migrate", "rebuild")


@pytest.mark.slow
def test_a_series_of_migrations_needs_no_more_than_its_largest(tmp_path):
    with Site(tmp_path, 2) as site:
        worker = site.populate(4 * ROWS)
        for name in site.names:
            site.leave_free(name, RESERVE_MIB + 4 * 4.6 * TABLE_MIB)
        worker.call("migrate", "rebuild", "three rebuilds", "small")
        site.assert_never_full()


@pytest.mark.slow
def test_a_migration_of_another_database_has_used_the_same_disk(tmp_path):
    with Site(tmp_path, 2) as site:
        worker = site.populate(2 * ROWS)
        worker.call("populate", 2 * ROWS, "other")
        site.settle()
        site.leave_free("n2", RESERVE_MIB + 2 * 4 * TABLE_MIB)
        error = rejection(worker, "migrate_both", "rebuild")
        assert "in the database 'other'" in error.message
        assert list(shortages(error)) == ["n2"]


@pytest.mark.slow
def test_a_replica_considers_the_members_and_itself(tmp_path):
    with Site(tmp_path, 1) as site:
        site.populate()
        site.add_replica("r1", "n1")
        site.await_ready("r1")
        for name in site.machines:
            site.leave_free(name, RESERVE_MIB)
        error = rejection(site.worker("r1"), "change", "schema editor")
        assert list(shortages(error)) == ["n1", "r1"]


@pytest.mark.slow
@pytest.mark.needs("git")
def test_a_member_of_the_previous_release_is_considered(tmp_path, tmp_path_factory):
    with Site(tmp_path, 2) as site:
        root = releases.unpack(releases.SUPPORTED[0], tmp_path_factory.mktemp("release"))
        package = "tests/system/small_disks/books"
        releases.add_current_tests(root, package)
        site.roots["n2"] = root
        worker = site.populate()
        site.leave_free("n2", LOW_MIB)
        error = rejection(worker, "migrate", "rebuild")
        assert list(shortages(error)) == ["n2"]
        follow_advice(site, error)
        worker.call("migrate", "rebuild")
        site.assert_never_full()
