"""The feed returns every applied entry with its apply result and time, even after a crash."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest

from raftcore.storage.memory import MemoryLog
from raftcore.types import Entry, EntryKind
from raftdjango.formats.entries import Barrier, Command, KeyLease, encode_command
from raftdjango.formats.system_tables.schema import stored_outcome
from raftdjango.node.applier import Applier, ApplyGate, open_database
from raftdjango.node.archiving import feed as feed_module
from raftdjango.node.archiving.applied import FeedGap
from raftdjango.node.archiving.feed import (
    CommitTimes,
    EntryMetadataStore,
    Feed,
    remove_entry_metadata,
)
from raftdjango.node.database.applier_runner import AppliedBatch, log_entries
from raftdjango.node.problems import ProblemKind, Problems

REJECTED = {6: "it never ends"}
COMMANDS = [
    None,
    Command(b"a", 0, Barrier()),
    Command(b"a", 0, Barrier()),
    Command(b"late", 1, Barrier()),
    Command(b"fails", 0, KeyLease("no such table", 1)),
    Command(b"rejected", 0, Barrier()),
]


class Node:
    """A log, an applier and a feed."""

    def __init__(self, directory):
        self.directory = directory
        self.log = MemoryLog()
        self.connection = open_database(directory / "db")
        self.applier = Applier(self.connection)
        self.applier.prepare()
        self.applier.gate = ApplyGate(REJECTED)
        self.restart()

    def restart(self):
        """Start a new feed, as a node does after it was killed."""
        self.close_feed()
        self.state = SimpleNamespace(
            name="default",
            applied_index=self.applier.state.applied_index,
            term=1,
            cluster_time_ms=lambda: self.applier.state.time_ms,
            has_caught_up=True,
            directory=self.directory,
            problems=Problems("n1", "default"),
            opened=SimpleNamespace(
                store=self.log,
                connection=self.connection,
                applier=self.applier,
                rejections=SimpleNamespace(rejected=REJECTED),
            ),
        )
        self.feed = Feed(self.state)

    def close_feed(self):
        if hasattr(self, "feed"):
            self.feed._metadata.close()

    def apply(self, *commands, time_ms=10):
        for command in commands:
            kind = EntryKind.COMMAND if command else EntryKind.NOOP
            data = encode_command(command) if command else b""
            entry = Entry(self.log.last_index + 1, 1, kind, time_ms, data)
            self.log.append(None, [entry])
            applied = self.applier.apply_batch(log_entries([entry]))
            self.feed.on_applied(AppliedBatch(applied, entry.index, 1, b"", ()))

    def outcomes(self, after=0):
        self.feed.catch_up()
        entries = self.feed.read(after, 10**6)
        return [(bool(entry.apply_result), entry.is_applied, entry.rejection) for entry in entries]


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path)
    yield node
    node.close_feed()
    node.connection.close()


@pytest.mark.parametrize("killed", [False, True])
def test_each_kind_of_entry_has_its_outcome(node, killed):
    node.apply(COMMANDS[0])
    node.feed.catch_up()
    node.apply(*COMMANDS[1:])
    if killed:
        node.restart()
    # Each outcome is (has an apply result, is applied, rejection reason).
    nothing = (False, False, "")
    assert node.outcomes() == [
        nothing,
        (True, True, ""),
        nothing,
        nothing,
        (True, False, ""),
        (True, False, "it never ends"),
    ]


def test_feed_keeps_pruned_apply_results_or_reports_a_gap(node):
    node.apply(*COMMANDS)
    before = node.outcomes()
    node.apply(*[None] * 256, time_ms=10**6)
    assert stored_outcome(node.connection, b"fails") is None
    node.restart()
    assert node.outcomes()[:6] == before
    node.apply(Command(b"pruned", 0, Barrier()), time_ms=10**6)
    node.apply(*[None] * 256, time_ms=10**7)
    node.restart()
    with pytest.raises(FeedGap):
        node.outcomes(262)


def test_metadata_ahead_of_database_after_power_loss_is_rebuilt(node, tmp_path):
    node.apply(*COMMANDS[:2])
    with closing(sqlite3.connect(":memory:")) as earlier:
        node.connection.backup(earlier)
        node.outcomes()
        node.apply(*COMMANDS[2:])
        before = node.outcomes()
        earlier.backup(node.connection)
    node.applier.prepare()
    node.restart()
    assert node.outcomes() == before[:2]
    applied = node.applier.apply_batch(log_entries(node.log.entries(3, 6, 10**6)))
    node.feed.on_applied(AppliedBatch(applied, 6, 1, b"", ()))
    assert node.outcomes() == before


@pytest.mark.parametrize("reason", ["damaged file", "changed note", "copy", "differs"])
def test_untrusted_metadata_is_dropped_and_feed_continues(node, tmp_path, reason):
    node.apply(*COMMANDS)
    node.outcomes()
    if reason == "damaged file":
        node.close_feed()
        (tmp_path / "feed.sqlite3").write_bytes(b"no database" * 100)
        node.restart()
    elif reason == "changed note":
        with closing(sqlite3.connect(tmp_path / "feed.sqlite3", isolation_level=None)) as notes:
            notes.execute("UPDATE notes SET crc = crc + 1")
    elif reason == "copy":
        node.close_feed()
        remove_entry_metadata(tmp_path)
        node.restart()
    else:
        node.feed.discard_apply_results()
    with pytest.raises(FeedGap):
        node.outcomes()
    node.apply(Command(b"next", 0, Barrier()))
    assert (node.outcomes(6), node.feed.first_index) == ([(True, True, "")], 7)


def test_the_log_is_kept_for_the_archive_within_a_bound(node, monkeypatch, caplog):
    node.apply(*COMMANDS)
    node.feed.read_index = 2
    assert node.feed.unneeded_index(6) == 2
    monkeypatch.setattr(feed_module, "LOG_COMPACT_BYTES", 1)
    node.state.problems[ProblemKind.DISK_LOW] = "nearly full"
    assert [node.feed.unneeded_index(6) for _ in range(2)] == [6, 6]
    assert caplog.text.count("have not been archived") == 1
    node.state.problems[ProblemKind.DISK_LOW] = ""
    assert node.feed.unneeded_index(6) == 2
    monkeypatch.setattr(feed_module, "FEED_RETAINED_BYTES_MAX", 1)
    assert node.feed.unneeded_index(6) == 6


def test_removing_entry_metadata_leaves_no_file(node, tmp_path):
    node.apply(None)
    node.outcomes()
    assert list(tmp_path.glob("feed*"))
    remove_entry_metadata(tmp_path)
    assert not list(tmp_path.glob("feed*"))


def test_entry_time_is_commit_time_on_the_local_clock():
    clock = SimpleNamespace(monotonic=9000, wall=5_009_000)
    times = CommitTimes(lambda: clock.monotonic, lambda: clock.wall)
    times.observe(2, cluster_ms=100, applied_at_ms=1100)
    times.observe(2, cluster_ms=200, applied_at_ms=8000)  # This entry had to wait for the applier.
    times.update_offsets(0)
    assert [times.unix_time_ms(2, cluster_ms, None) for cluster_ms in (100, 200)] == [
        5_001_100,
        5_001_200,
    ]
    clock.wall -= 3_000_000  # The wall clock was set back.
    times.update_offsets(0)
    assert times.unix_time_ms(2, 300, None) == 2_001_300


def test_entries_from_before_an_outage_keep_their_time():
    times = CommitTimes(lambda: 0, lambda: 9_000_000)
    times.resume(2, cluster_ms=100, time_ms=5_000_000)
    times.update_offsets(700)
    proposed = (5_000_700 * 10**6).to_bytes(8)
    assert times.unix_time_ms(2, 300, proposed) == 5_000_200
    assert times.unix_time_ms(3, 400, None) == 5_000_300
    assert times.unix_time_ms(3, 500, proposed) == 5_000_700
    assert times.unix_time_ms(3, 600, b"\xff" * 8) == 8_999_900


@pytest.mark.parametrize("hours", [-3, 3])
def test_proposers_clock_does_not_date_entries_that_node_missed(hours):
    times = CommitTimes(lambda: 0, lambda: 90_000_000)
    times.resume(2, cluster_ms=1000, time_ms=81_000_000)
    times.update_offsets(9_001_000)
    proposed = ((82_000_000 + hours * 3_600_000) * 10**6).to_bytes(8)
    assert times.unix_time_ms(3, 1_001_000, proposed) == 82_000_000


def test_apply_results_that_cannot_be_saved_are_reported_as_a_gap(node):
    node.apply(*COMMANDS)
    error = sqlite3.OperationalError("database or disk is full")
    with mock.patch.object(EntryMetadataStore, "append", side_effect=error), pytest.raises(FeedGap):
        node.outcomes()
    node.apply(Command(b"next", 0, Barrier()))
    assert node.outcomes(6) == [(True, True, "")]
    assert node.feed.first_index == 7
