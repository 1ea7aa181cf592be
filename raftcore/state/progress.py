"""A leader's record of one follower's log, and the flow control for that follower.

In state PROBE the leader does not know where the logs agree, and finds out with one message at a
time. In REPLICATE it sends without waiting for responses ("pipelining", thesis §10.2.1), within
limits on messages and bytes, and returns to PROBE if the follower rejects a message. In SNAPSHOT
the driver sends a snapshot (paper §7), and the leader sends no entries.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from raftcore.config import Config


class ProgressState(Enum):
    """How the leader sends to a follower."""

    PROBE = 1
    REPLICATE = 2
    SNAPSHOT = 3


class Progress:
    """The leader's replication state for one follower. Invariant: 0 <= match_index < next_index."""

    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "_last_round_short",
        "answered_sequence",
        "came_late",
        "check_due",
        "commit_sent",
        "commits_early",
        "contact_ms",
        "first_session",
        "gather_until_ms",
        "heard_ms",
        "hurry_until_ms",
        "match_index",
        "next_index",
        "priority",
        "probe_sent",
        "read_index",
        "round_since_ms",
        "round_target",
        "session",
        "silent_heartbeats",
        "snapshot_due_ms",
        "snapshot_index",
        "stable_sent",
        "state",
    )

    def __init__(self, next_index: int, session: int) -> None:
        self.match_index = 0
        """The last index up to which the follower's log is durable and equals the leader's."""
        self.next_index = next_index
        self.state = ProgressState.PROBE
        self.session = session
        """The session number that the leader puts in each AppendEntries. The leader ignores
        rejections that carry another number.
        """
        self.first_session = session
        """The first session of this record. Responses with a lower number come from an earlier
        incarnation of the follower.
        """
        self.probe_sent = False
        self.check_due = False
        """Whether the leader should send an empty AppendEntries to learn if earlier ones arrived.
        """
        self.silent_heartbeats = 0
        """How many heartbeats the follower has answered while a response to an AppendEntries is
        outstanding.
        """
        self.commit_sent = 0
        """The commit index that the follower knows, provided that no message was lost."""
        self.commits_early = False
        """Whether the follower's last acknowledgement reported that it can use
        `AppendEntries.leader_stable`.
        """
        self.stable_sent = 0
        """The last `AppendEntries.leader_stable` that was sent to the follower."""
        self.came_late = False
        """Whether the follower's last acknowledgement arrived after its entries were already
        committed.
        """
        self.gather_until_ms = 0
        """The end of the follower's current batching interval (see `protocol.batching`)."""
        self.hurry_until_ms = 0
        self.read_index = 0
        """The highest index that the follower's reads have had to wait for."""
        self.answered_sequence = 0
        """The number of the newest heartbeat that the follower has answered."""
        self.priority = 0
        """The follower's `Config.priority`, or 0 until a heartbeat response has reported it."""
        self.contact_ms: int | None = None
        """The time at which the leader sent the newest heartbeat that the follower has answered."""
        self.heard_ms: int | None = None
        """The time at which the follower's last response arrived."""
        self.snapshot_index = 0
        """The last index covered by the latest snapshot sent to the follower."""
        self.snapshot_due_ms = 0
        """The earliest time at which the leader sends a snapshot again after a failed transfer."""
        self.round_target = 0
        """The index that the follower must reach to finish its catch-up round, which is the log's
        last index when the round began. It is 0 if no round is under way.
        """
        self.round_since_ms = 0
        self._last_round_short = False
        self._inflight: deque[tuple[int, int]] = deque()
        self._inflight_bytes = 0

    @property
    def inflight(self) -> int:
        """The number of messages with entries that the follower has not yet acknowledged."""
        return len(self._inflight)

    @property
    def inflight_bytes(self) -> int:
        """The size of the entries that the follower was sent and has not yet acknowledged."""
        return self._inflight_bytes

    @property
    def awaits_snapshot(self) -> bool:
        """Whether the follower has been sent a snapshot that it has not yet acknowledged."""
        sent = self.match_index < self.snapshot_index == self.next_index - 1
        return sent and self.state is not ProgressState.REPLICATE

    @property
    def delays_read(self) -> bool:
        """Whether the messages sent so far do not let the follower commit `read_index`."""
        early_index = self.stable_sent if self.commits_early else 0
        return self.read_index > max(self.commit_sent, early_index)

    def may_send(self, config: Config) -> bool:
        """Return whether flow control allows another message with entries."""
        if self.state is not ProgressState.REPLICATE:
            return self.state is ProgressState.PROBE and not self.probe_sent
        if not self._inflight:
            return True
        return (
            len(self._inflight) < config.inflight_max
            and self._inflight_bytes < config.inflight_bytes_max
        )

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record that the leader has sent the entries up to `last_index`."""
        if self.state is ProgressState.PROBE:
            self.probe_sent = True
        else:
            self.next_index = last_index + 1
            self._inflight.append((last_index, size_bytes))
            self._inflight_bytes += size_bytes

    def needs_commit_index(self, commit_index: int) -> bool:
        """Return whether an empty AppendEntries would raise the follower's commit index.

        The commit index counts only up to the last entry sent. While probing, the leader sends no
        such message, since the next entries carry the commit index anyway. The message is also
        unnecessary if the follower can commit the entries early by itself.
        """
        commit_index = min(commit_index, self.next_index - 1)
        if self.commits_early and commit_index <= self.stable_sent:
            return False
        return self.state is ProgressState.REPLICATE and commit_index > self.commit_sent

    def acknowledged(self, match_index: int, first_index: int = 1) -> bool:
        """Record that the follower holds the log up to `match_index`, and return whether its match
        index increased.

        The state SNAPSHOT ends as soon as the leader's log can continue from `match_index`, even if
        the follower got there without the snapshot and the driver has not reported the transfer.
        """
        self.silent_heartbeats = 0
        self.probe_sent = False
        advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        while self._inflight and self._inflight[0][0] <= match_index:
            self._inflight_bytes -= self._inflight.popleft()[1]
        if self.state is ProgressState.PROBE or (
            self.state is ProgressState.SNAPSHOT and match_index >= first_index - 1
        ):
            self.state = ProgressState.REPLICATE
            self.next_index = self.match_index + 1
        else:
            self.next_index = max(self.next_index, self.match_index + 1)
        return advanced

    def round(self, last_index: int, now_ms: int, config: Config) -> None:
        """Finish the follower's catch-up round if it has reached the target, and start the next.

        Each round replicates what was appended during the previous one. "If the last round lasts
        less than an election timeout, then the leader adds the server to the cluster, under the
        assumption that there are not enough unreplicated entries to create a significant
        availability gap" (thesis §4.2.1).
        """
        if self.round_target and self.match_index >= self.round_target:
            short = now_ms - self.round_since_ms < config.election_timeout_ms
            # If nothing was written meanwhile, the next round takes no time.
            self._last_round_short = short or self.match_index >= last_index
            self.round_target = 0
        if not self.round_target and self.match_index < last_index:
            self.round_target, self.round_since_ms = last_index, now_ms

    def in_contact(self, now_ms: int, config: Config) -> bool:
        """Return whether the follower has answered a heartbeat sent within the last election
        timeout.
        """
        since_ms = now_ms - config.election_timeout_ms
        return self.contact_ms is not None and self.contact_ms > since_ms

    def caught_up(self, now_ms: int, config: Config) -> bool:
        """Return whether the follower is close enough to the leader to become a voter or the
        leader.

        It must have responded recently and not be receiving a snapshot. Its last catch-up round,
        and the current one so far, must each have taken less than an election timeout.
        """
        is_responsive = (
            self.heard_ms is not None and now_ms - self.heard_ms < config.election_timeout_ms
        )
        current_round_short = (
            not self.round_target or now_ms - self.round_since_ms < config.election_timeout_ms
        )
        receiving_snapshot = self.state is ProgressState.SNAPSHOT
        return (
            is_responsive
            and self._last_round_short
            and current_round_short
            and not receiving_snapshot
        )

    def refused(self, rejected_index: int) -> bool:
        """Return whether a rejection in the current session contains new information about the
        follower's log.
        """
        if rejected_index <= self.match_index or self.state is ProgressState.SNAPSHOT:
            return False
        return self.state is ProgressState.REPLICATE or rejected_index == self.next_index - 1

    def probe(self, next_index: int, session: int) -> None:
        """Enter PROBE at `next_index` with a new session, and forget the messages in flight."""
        self.state = ProgressState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.session = session
        self.probe_sent = False
        self.check_due = False
        self.silent_heartbeats = 0
        self.stable_sent = 0  # The follower may have rejected the message that reported it.
        self._inflight.clear()
        self._inflight_bytes = 0

    def send_snapshot(self, index: int, session: int) -> None:
        """Enter SNAPSHOT, because the follower is being sent a snapshot up to `index`."""
        self.probe(index + 1, session)
        self.state = ProgressState.SNAPSHOT
        self.snapshot_index = index

    def heartbeat_answered(self) -> None:
        """Count a heartbeat response, and set `check_due` if entries seem to have been lost.

        Without that check, lost messages would fill the in-flight window permanently, and a lost
        probe would never be repeated. The check waits for a second response, since at the first the
        entries may still be in transit or being written.
        """
        waits = self.probe_sent or self.match_index != self.next_index - 1
        if not waits or self.state is ProgressState.SNAPSHOT:
            self.silent_heartbeats = 0
            return
        self.silent_heartbeats += 1
        if self.silent_heartbeats >= 2:
            self.silent_heartbeats = 0
            self.check_due = True
