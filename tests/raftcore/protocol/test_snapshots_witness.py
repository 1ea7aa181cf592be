"""Tests of snapshots for witnesses, which receive only the metadata."""

from __future__ import annotations

from raftcore import EntryKind
from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    RequestVote,
    RequestVoteResponse,
    Snapshot,
)
from raftcore.state.progress import ProgressState
from tests.support.core.changing import of
from tests.support.core.cluster import acknowledge, answer_heartbeat, entry, member, start
from tests.support.core.snapshots import ON, elected, lags, progress_of, snapshot


def state_of(node, follower):
    return progress_of(node, follower).state


# ---------------------------------------------------------------- witnesses


def witnessed():
    """Return leader `a` of voter `b` and witness `w`, with a compacted log. `w` has only entry
    1.
    """
    node = elected(member("a", "abw", witnesses="w", **ON), "bw")
    acknowledge(node, "b")
    witnesses(node, 1)
    for _ in range(5):
        node.propose(b"x")
    acknowledge(node, "b")
    node.take_snapshot()
    node.take()
    return node


def witnesses(node, index):
    """Deliver the witness's acknowledgement of the entries up to `index`."""
    session = progress_of(node, "w").session
    node.receive(AppendEntriesResponse(1, "w", session, True, index, witness=True))


def test_witness_is_sent_only_snapshot_metadata():
    node = witnessed()
    lags(node, "w", 1, 1)
    assert node.to_send == []
    message = node.take_one(Snapshot, "w")
    assert (message.meta.index, message.meta.membership) == (6, of("abw", witnesses="w"))
    assert message.meta.size == 0
    witnesses(node, 6)
    assert state_of(node, "w") is ProgressState.REPLICATE


def test_unacknowledged_witness_snapshot_is_resent():
    node = witnessed()
    lags(node, "w", 1, 1)
    first = node.take_one(Snapshot, "w")
    node.propose(b"x")
    assert node.take(Snapshot, "w") == []
    for _ in range(2):
        node.tick()
        answer_heartbeat(node, "w")
        answer_heartbeat(node, "b")
    again = node.take_one(Snapshot, "w")
    assert again.session > first.session, "so that it is answered, whatever was before"
    assert node.take(AppendEntries, "w") == []


def test_witness_snapshot_waits_until_data_voters_hold_its_entries():
    """Otherwise no node could win the witness's vote if this leader failed."""
    disk = witnessed().disk
    node = elected(start("a", disk, "abw", 6, witnesses="w", **ON), "bw")
    node.take()
    for _ in range(3):
        node.tick()
        answer_heartbeat(node, "w")
    assert node.take_one(AppendEntries, "w").entries == (), "does it have the log?"
    lags(node, "w", 1, 1)
    assert node.take(Snapshot, "w") == [], "what the other has is not known yet"
    acknowledge(node, "b", 6)
    assert node.take_one(Snapshot, "w").meta.index == 6


# ---------------------------------------------------------------- as a witness


def test_witness_installs_snapshot_from_message_alone():
    node = member("w", "abw", witnesses="w", **ON)
    message = snapshot(5, 2, by="a", membership=of("abw", witnesses="w"))
    node.receive(message)
    assert [install.meta for install in node.installs] == [message.meta]
    (answer,) = node.take(AppendEntriesResponse)
    assert (answer.success, answer.match_index, answer.witness) == (True, 5, True)
    node.receive(AppendEntries(2, "a", 5, 2, (entry(6, 2, b"data"),), 5, 8))
    assert node.entries() == [entry(6, 2, kind=EntryKind.WITNESSED)]


def test_witness_compares_votes_against_its_snapshot():
    node = member("w", "abw", witnesses="w", **ON)
    node.receive(snapshot(5, 2, by="a", membership=of("abw", witnesses="w")))
    node.take()
    node.receive(RequestVote(3, "b", 4, 2))
    node.receive(RequestVote(4, "b", 5, 2))
    # Only the second request's log reaches the snapshot's index, 5.
    assert [answer.granted for answer in node.take(RequestVoteResponse)] == [False, True]


def test_only_a_witness_takes_a_snapshot_without_the_state():
    node = member("c", **ON)
    node.receive(snapshot(5, 2))
    assert node.installs == []
    assert node.take() == []


def test_witness_installs_snapshot_when_snapshots_are_disabled():
    """Otherwise the witness would wait forever for entries that the leader has discarded."""
    node = member("w", "abw", witnesses="w")
    node.receive(snapshot(5, 2, by="a", membership=of("abw", witnesses="w")))
    (answer,) = node.take(AppendEntriesResponse)
    assert (answer.success, answer.match_index) == (True, 5)
    assert node.core.applied_index == 5


def test_a_witness_compacts_its_log_by_itself():
    """A witness has no state that the driver would need to save in a snapshot."""
    node = member("w", "abw", witnesses="w", **ON | {"snapshot_log_bytes": 640})
    entries = tuple(entry(i, 1, b"x" * 1000) for i in range(1, 12))
    node.receive(AppendEntries(1, "a", 0, 0, entries, 11, 1))
    node.pump()
    assert node.wanted == []
    (done,) = node.compactions
    assert (done.meta.index, done.meta.size, done.through) == (11, 0, 11)
    assert node.entries() == []


def test_witness_compacts_after_install_only_when_log_has_grown():
    node = member("w", "abw", witnesses="w", **ON | {"snapshot_log_bytes": 640})
    node.receive(snapshot(50, 2, by="a", membership=of("abw", witnesses="w")))
    entries = tuple(entry(i, 2) for i in range(51, 58))
    node.receive(AppendEntries(2, "a", 50, 2, entries, 57, 8))
    assert node.compactions == []
    entries = tuple(entry(i, 2) for i in range(58, 64))
    node.receive(AppendEntries(2, "a", 57, 2, entries, 63, 8))
    node.pump()
    assert [done.meta.index for done in node.compactions] == [63]
