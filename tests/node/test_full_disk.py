"""A node with a full disk says so, and goes on by itself when there is space again."""

from __future__ import annotations

import errno
import io
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcore.storage.disk import Disk
from raftdjango.entries import VerdictKind
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.node import group, process, startup
from raftdjango.node.errors import StartRefused
from raftdjango.node.health import free_space
from tests.node.nodes import GROUP, NODE_TIMEOUT_S, Cluster, command, insert, make_table
from tests.waiting import wait_until

MIB = 1 << 20
SIZE = 10_000 * MIB


class OneDisk:
    """The disk of one of the nodes, as full as a test wants it."""

    def __init__(self, cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster, self.name, self.free = cluster, name, SIZE
        self.refuses_log = False
        self._write = Disk.write
        monkeypatch.setattr(Disk, "write", lambda *arguments: self.write(*arguments))
        monkeypatch.setattr(free_space.shutil, "disk_usage", self.usage)

    def usage(self, folder: Path) -> Any:
        free = self.free if folder == self.cluster.folder / self.name else SIZE
        return SimpleNamespace(total=SIZE, free=free)

    def write(self, disk: Disk, file: io.FileIO, data: bytes, offset: int) -> None:
        if self.refuses_log and f"/{self.name}/" in str(file.name):
            raise OSError(errno.ENOSPC, "No space left on device")
        self._write(disk, file, data, offset)

    def fill(self, what: str) -> None:
        """Let the log or the database grow no more."""
        self.free = 0
        self.refuses_log = what == "log"
        if what == "database":
            connection = self.cluster.nodes[self.name].groups[GROUP].opened.connection
            self.cluster.thread.call(connection.execute, "PRAGMA max_page_count = 1")

    def make_room(self) -> None:
        self.refuses_log, self.free = False, SIZE


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        cluster.leader()
        yield cluster


@pytest.mark.parametrize("what", ["log", "database"])
def test_it_goes_on_by_itself_and_loses_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    """The leader's disk is full; the other nodes' workers write all the while."""
    name = cluster.leader()
    other = next(each for each in cluster.names if each != name)
    own, others = cluster.client(name), cluster.client(other)
    version = make_table(own)
    text = "x" * 100_000
    written = []

    def write(client: Any = others) -> None:
        key = len(written) + 1
        proposal = command(insert(version, key, text), client=client)
        outcome = client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)
        assert outcome.verdict.kind is VerdictKind.APPLIED
        written.append((key, text))

    write(own)
    cluster.level()
    disk = OneDisk(cluster, name, monkeypatch)
    disk.fill(what)
    with pytest.raises(CommitUncertain, match="the disk is full") as uncertain:
        own.propose(*command(insert(version, 1000, text), client=own), timeout_s=NODE_TIMEOUT_S)
    for _ in range(5):
        write()
    says = f"the disk is full; it goes on by itself once 144 MiB are free in {cluster.folder}"
    with pytest.raises(ClusterUnavailable, match=f"Nothing was written: on node {name} {says}"):
        write(own)
    status = own.status(timeout_s=NODE_TIMEOUT_S)
    assert not status["ready"]
    assert status["not_ready_reason"].startswith(says)
    wait_until(lambda: not cluster.status(name)["may_serve_reads"], "it to know that it is stale")
    assert cluster.leader([each for each in cluster.names if each != name]) != name

    disk.make_room()
    wait_until(lambda: write() or cluster.status(name)["ready"], "the node to go on")
    write(own)
    made = uncertain.value.resolve(NODE_TIMEOUT_S)
    cluster.level()
    expected = written + [(1000, text)] * bool(made)
    assert made is not None
    assert all(cluster.rows(each) == expected for each in cluster.names)
    assert not cluster.nodes[name].failure


@pytest.mark.parametrize("what", ["the log", "the database"])
def test_a_disk_that_is_full_again_at_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    """There seemed to be room, and the group cannot be opened anew for want of it."""
    name = next(each for each in cluster.names if each != cluster.leader())
    own = cluster.client(name)
    version = make_table(own)
    disk = OneDisk(cluster, name, monkeypatch)
    attempts = []

    def open_group(*arguments: Any, **options: Any) -> Any:
        attempts.append(disk.free)
        if disk.free == SIZE:
            return startup.open_group(*arguments, **options)
        error = OSError(errno.ENOSPC, "No space left on device")
        if what == "the database":
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
        raise StartRefused(f"{what} cannot be used") from error

    monkeypatch.setattr(process, "open_group", open_group)
    disk.fill("log")
    with pytest.raises(CommitUncertain, match="the disk is full"):
        own.propose(*command(insert(version, 1, "x"), client=own), timeout_s=NODE_TIMEOUT_S)
    disk.refuses_log, disk.free = False, SIZE - 1
    wait_until(lambda: len(attempts) > 1, "attempts to open the group")
    assert "it goes on by itself" in own.status(timeout_s=NODE_TIMEOUT_S)["not_ready_reason"]
    with pytest.raises(ClusterUnavailable, match="the disk is full"):
        own.propose(*command(insert(version, 2, "x"), client=own), timeout_s=NODE_TIMEOUT_S)

    disk.make_room()
    wait_until(lambda: cluster.status(name)["ready"], "the node to go on")
    own.propose(*command(insert(version, 3, "x"), client=own), timeout_s=NODE_TIMEOUT_S)
    cluster.level()
    assert cluster.rows(name)[-1] == (3, "x")
    assert not cluster.nodes[name].failure


def test_little_room_is_told_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(group, "HOUSEKEEPING_TICKS", 2)
    monkeypatch.setattr(group, "FREE_SPACE_TICKS", 2)
    disk = OneDisk(cluster, "n2", monkeypatch)
    disk.free = 999 * MIB
    says = f"the disk is nearly full: 999 MiB are free in {cluster.folder / 'n2'}"
    wait_until(lambda: cluster.status("n2")["disk_low"] == says, "a warning")
    disk.free -= MIB
    wait_until(lambda: "998 MiB" in cluster.status("n2")["disk_low"], "a look")
    assert cluster.status("n2")["ready"]
    assert caplog.text.count("nearly full") == 1
    disk.free = 1001 * MIB
    wait_until(lambda: not cluster.status("n2")["disk_low"], "the end of the warning")


@pytest.mark.parametrize(("number", "full"), [(errno.EDQUOT, True), (errno.EIO, False)])
def test_a_quota_is_told_from_a_disk_that_fails(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, number: int, full: bool
) -> None:
    """SQLite calls both an I/O error."""

    def fail(**options: Any) -> None:
        raise OSError(number, "so it is")

    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_WRITE
    assert not free_space.is_full(error, tmp_path)
    monkeypatch.setattr(free_space, "TemporaryFile", fail)
    assert free_space.is_full(error, tmp_path) is full
