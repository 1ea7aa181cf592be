"""Only heartbeat entries wait for the archive, and they cause neither lag nor a takeover."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from raftcore.storage.memory import MemoryLog
from raftcore.types import Entry, EntryKind
from raftdjango.formats.archive import Archive
from raftdjango.formats.entries import (
    FORMAT_VERSION,
    Barrier,
    ChangeWhere,
    Command,
    Compare,
    Delete,
    Insert,
    KeyLease,
    Pins,
    Statement,
    Table,
    Update,
    WriteSet,
    encode_command,
)
from raftdjango.node.archiving.applied import feed_entry
from raftdjango.node.archiving.archiver import Archiver
from raftdjango.node.archiving.heartbeats import is_heartbeat
from raftdjango.node.link.peers import Peers
from raftdjango.node.problems import Problems
from raftdjango.utils.files.locations import DirectoryLocation

DIGEST = bytes(16)
LOCKS = Table("raft_lock_place", ("id", "renewed_ms", "holder"), (0,))
LOCK_NAMES = Table("raft_named_lock", ("name", "last_token"), (0,))
LEASES = Table("raft_worker_lease", ("holder", "renewals", "missed"), (0,))
NOTICES = Table("raft_notice", ("id", "exchange", "routing_key"), (0,))
ORDERS = Table("shop_order", ("id", "renewed_ms"), (0,))
RENEWAL = Update(LOCKS, (1,), DIGEST, ((1, 5),))
USER_WRITE = Update(ORDERS, (1,), DIGEST, ((1, 5),))
NAMES = ("n1", "n2", "n3")


def encode(body):
    if isinstance(body, list):
        body = WriteSet(1, tuple(body))
    return encode_command(Command(b"id", 0, body))


@pytest.mark.parametrize(
    "body",
    [
        [RENEWAL],
        [ChangeWhere(LOCK_NAMES, (1,), "SET last_token = last_token + 1 WHERE name = ?", ("a",))],
        [Update(LEASES, ("worker",), DIGEST, ((1, 5), (2, 0)))],
        [Delete(NOTICES, (1,), DIGEST), Insert(NOTICES, (2, "celeryev", "worker.heartbeat"))],
        KeyLease("raft_notice", 10),
    ],
)
def test_heartbeats(body):
    assert is_heartbeat(encode(body))


@pytest.mark.parametrize(
    "body",
    [
        [USER_WRITE],
        [RENEWAL, USER_WRITE, RENEWAL],
        [Update(LOCKS, (1,), DIGEST, ((1, 5), (2, "other")))],
        [Insert(LOCKS, (1, 5, "holder"))],
        [Delete(LOCKS, (1,), DIGEST)],
        [ChangeWhere(LOCKS, (), "WHERE id = ?", (1,))],
        [Update(LOCK_NAMES, ("a",), DIGEST, ((1, 5),)), Insert(LOCKS, (1, 5, "holder"))],
        [Insert(NOTICES, (2, "broadcast_tasks", "worker.heartbeat"))],
        [Insert(NOTICES, (2, "celeryev", "task.sent"))],
        [Statement("DROP TABLE raft_notice", (), Pins(DIGEST, "2027-01-01 00:00:00.000"))],
        KeyLease("shop_order", 10),
        Barrier(),
        Compare(),
    ],
)
def test_other_commands(body):
    assert not is_heartbeat(encode(body))


def test_malformed_command_is_not_a_heartbeat():
    assert not is_heartbeat(b"\xff")


class Site:
    """Three archivers that share a log. The test runs their threads' steps on virtual time."""

    def __init__(self, directory):
        self.directory = directory
        self.now = 0
        self.log = MemoryLog()
        self.states = {name: self._state(name) for name in NAMES}
        self.feeds = {name: self._feed() for name in NAMES}
        raft = mock.Mock()
        raft.proposals.submit_internal = self.commit
        with mock.patch("asyncio.get_running_loop"):
            self.archivers = {
                name: Archiver(self.states[name], self.feeds[name], mock.Mock(), raft)
                for name in NAMES
            }
        for archiver in self.archivers.values():
            archiver._maintenance = SimpleNamespace(
                needs_base=False, spans=[], corruption_errors=[]
            )
            archiver._check_space = lambda size: None

    def _state(self, name):
        roster = SimpleNamespace(members={name: SimpleNamespace(node_id=name) for name in NAMES})
        return SimpleNamespace(
            name="default",
            machine=name,
            node_id=name,
            leader="n3",
            cluster_id=b"\xaa",
            format_version=FORMAT_VERSION,
            directory=self.directory,
            database=None,
            settings=SimpleNamespace(archive=self.directory, data_dir=self.directory),
            problems=Problems(name, "default"),
            peers=Peers(),
            roster=roster,
            opened=SimpleNamespace(store=self.log, roster=roster, applier=mock.Mock()),
            now=lambda: self.now,
            cluster_time_ms=lambda: 1000 * self.now,
        )

    def _feed(self):
        def read(after, bytes_max):
            entries = self.log.entries(after + 1, self.log.last_index, bytes_max)
            return [feed_entry(entry, entry.time_ms, b"", "") for entry in entries]

        return mock.Mock(
            first_index=1,
            read=read,
            cluster_ms=lambda index: read(index - 1, 1)[0].cluster_ms if index else None,
            clock=SimpleNamespace(ahead_ms=lambda: 0),
        )

    def commit(self, body):
        index = self.log.last_index + 1
        self.log.append(None, [Entry(index, 1, EntryKind.COMMAND, 1000 * self.now, encode(body))])
        for name in NAMES:
            self.states[name].applied_index = index
            self.feeds[name].last_index = index
        return index

    def run(self, seconds, *, has_renewals=True):
        for _ in range(seconds // 2):
            self.now += 2
            if has_renewals:
                self.commit([RENEWAL])
            for archiver in self.archivers.values():
                archiver._tick()
                archiver._archive_new_entries()

    def segments(self):
        (timeline,) = Archive(DirectoryLocation(self.directory), "default").timelines()
        return timeline.segments

    def reported(self, key):
        return {archiver.status()["archive"][key] for archiver in self.archivers.values()}


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.commit([USER_WRITE])
    site.run(20)
    return site


def test_idle_site_writes_one_segment_per_period_and_polls_rarely(site):
    list_files = DirectoryLocation.list
    with mock.patch.object(DirectoryLocation, "list", autospec=True, side_effect=list_files) as spy:
        site.run(840)
    assert spy.call_count <= 14 * 7
    assert [segment.machine for segment in site.segments()] == ["n1"] * 3
    assert site.reported("lag_s") == {0}
    assert site.reported("deferred_entries") == {130}


def test_last_heartbeats_are_archived_even_if_no_entry_follows(site):
    site.run(300, has_renewals=False)
    assert site.segments()[-1].last == site.log.last_index


@pytest.mark.parametrize("renewals", [0, 3, 1000])
def test_write_is_archived_by_the_next_step_of_the_segment_thread(site, renewals):
    site.commit([USER_WRITE])
    for _ in range(renewals):
        site.commit([RENEWAL])
    site.archivers["n1"]._archive_new_entries()
    assert site.segments()[-1].last == site.log.last_index


def test_only_a_write_makes_a_standby_replace_a_dead_writer(site):
    del site.archivers["n1"]
    site.run(100)
    assert len(site.segments()) == 1
    site.commit([USER_WRITE])
    site.run(10)
    assert [segment.machine for segment in site.segments()] == ["n1", "n2"]


def test_lag_counts_from_the_write_while_the_storage_hangs(site):
    for archiver in site.archivers.values():
        archiver._archive_new_entries = lambda: None
    site.run(100)
    site.commit([USER_WRITE])
    site.run(12)
    assert site.reported("lag_s") == {10}


def test_nothing_waits_without_a_leader(site):
    site.states["n1"].leader = None
    site.run(2)
    assert site.segments()[-1].last == site.log.last_index


def test_nothing_waits_at_shutdown(site):
    site.archivers["n1"]._is_stopping.set()
    site.run(2)
    assert site.segments()[-1].last == site.log.last_index


def test_resynced_node_has_the_writer_archive_the_entries_that_the_node_is_missing(site):
    site.feeds["n2"].first_index = site.log.last_index + 1
    site.states["n2"].leader = None
    site.run(2)
    site.states["n2"].leader = "n3"
    site.run(100)
    assert [segment.machine for segment in site.segments()] == ["n1", "n1"]
    assert site.reported("problem") == {""}
