"""Decides how long and how often this machine may hold the write lock while it catches up.

A transaction can begin only after its machine has applied all earlier writes, and all other
writers wait in the meantime. If a slow machine always released the lock instead of waiting, it
would starve, because the other machines keep writing while it catches up. If it always kept the
lock, it would slow down the whole cluster. As a compromise, a lagging machine keeps the lock for a
limited time, and then backs off for several times as long.

A machine is *late* if it usually applies entries noticeably later than the other nodes. It is
*slow* if it is so late that it should be taken out of service. Because lateness is relative, no
machine is late if all disks are equally slow.

A machine is also late if it is *starved* of processor time. Its apply lag does not show this,
because it reads the other nodes' reports just as late as their entries. Instead, it compares the
delay of its timers with the leader's. Its transactions run slowly while they hold the lock, so it
requests the lock for only one of them at a time, with pauses in between.
"""

from __future__ import annotations

import math
from collections import deque

LATENESS_THRESHOLD_S = 0.06
"""Median apply lag, relative to the other nodes, at which a machine is considered late."""
SAMPLE_COUNT = 5
"""Number of lateness measurements to keep. Their median is used, so outliers have no effect."""
STARVATION_FACTOR = 4
"""A starved machine's timer delay exceeds this multiple of the leader's by the threshold above."""
TIMER_SAMPLE_COUNT = 9
"""Number of timer delays to keep. Their median is used."""
LATE_CATCH_UP_TIMEOUT_S = 2.0
"""Maximum time for which a late machine may hold the write lock while it catches up."""
CATCH_UP_TIMEOUT_S = 15.0
"""Maximum catch-up time for a machine that is not late.

This leaves half of the lock's time limit for the transaction itself.
"""
BACKOFF_FACTOR = 4
"""A late machine's backoff period, as a multiple of the delay that it caused other writers."""
SLOW_DELAY_THRESHOLD_S = 10.0
"""A late machine is considered slow after delaying local transactions for this long."""
DELAY_GAP_S_MAX = 1.0
"""Two delays that are at most this far apart count as one continuous delay."""
RECOVERY_PERIOD_S = 30.0
"""How long a slow machine must keep up with the other nodes to be considered recovered."""


class LockFairness:
    """Measures this machine's lateness in one group, and limits its use of the write lock.

    All times are in seconds on the monotonic clock.
    """

    def __init__(self, default_grant_timeout_s: float) -> None:
        """`default_grant_timeout_s` is the default limit on holding the lock while catching up."""
        self._default_grant_timeout_s = default_grant_timeout_s
        self._timer_delays = deque([0.0], maxlen=TIMER_SAMPLE_COUNT)
        self.timer_delay_s = 0.0
        """The median time by which this node's timers fire late."""
        self.leader_timer_delay_s = math.inf
        """The leader's `timer_delay_s`, or infinity if it is unknown."""
        self.is_starved = False
        """Whether this machine waits much longer for a processor than the leader's machine."""
        self.reset()

    def reset(self) -> None:
        """Discard the measurements of apply lag and the state derived from them."""
        self.awaited_index = 0
        """The log index whose apply delay is being measured, or 0 if no measurement is running."""
        self.is_slow = False
        self._measured_index = 0
        self._last_grant_index = 0
        self._samples = deque([0.0] * SAMPLE_COUNT, maxlen=SAMPLE_COUNT)
        self._median_s = 0.0
        self._awaited_since = 0.0
        self._last_late_at = -math.inf
        self._last_prompt_at = -math.inf
        # Until a starved machine's first transaction has shown otherwise, assume the worst.
        self._others_wrote_at = math.inf
        self._last_hold_s = math.inf
        self._last_request_at = -math.inf
        self._backoff_until = 0.0
        self._delayed_since = float("-inf")
        self._last_delayed_at = float("-inf")

    # -- Measuring lateness ----------------------------------------------------------------------

    @property
    def is_late(self) -> bool:
        """Whether this machine is starved, or usually applies entries later than the others."""
        return self._median_s >= LATENESS_THRESHOLD_S or self.is_starved

    def was_recently_late(self, now: float) -> bool:
        """Return whether this machine has been late within the recovery period."""
        return now - self._last_late_at < RECOVERY_PERIOD_S

    def on_timer(self, delay_s: float, now: float) -> None:
        """Record how late a timer has fired. Call this about once a second."""
        self._timer_delays.append(delay_s)
        delays = sorted(self._timer_delays)
        self.timer_delay_s = delays[(len(delays) - 1) // 2]
        limit_s = STARVATION_FACTOR * self.leader_timer_delay_s + LATENESS_THRESHOLD_S
        # A few lucky timers must not release all of a starved machine's waiters at once.
        decisive_delay_s = delays[-2] if self.is_starved else self.timer_delay_s
        self.is_starved = decisive_delay_s >= limit_s
        if self.is_starved:
            self._last_late_at = now
        elif max(self.lateness_s(now), self._samples[-1]) < LATENESS_THRESHOLD_S:
            self._last_prompt_at = now

    def on_peer_applied(self, peer_index: int, local_index: int, now: float) -> None:
        """Start timing how long this node takes to reach another node's applied index.

        Only one measurement runs at a time.
        """
        is_ahead = peer_index < local_index
        # An idle cluster repeats an index that even a slow machine has reached, so it must be new.
        is_level = self._measured_index < peer_index == local_index
        if (is_ahead or is_level) and not self.is_starved:
            # If all machines are overloaded, they take turns at lagging, and none is to blame.
            self._last_prompt_at = now
        if not self.awaited_index and peer_index > self._measured_index:
            self.awaited_index = peer_index
            self._measured_index = peer_index
            self._awaited_since = now
            self.on_applied(local_index, now)

    def on_applied(self, index: int, now: float) -> None:
        """Finish the current measurement if this node has applied `awaited_index`."""
        if 0 < self.awaited_index <= index:
            self.awaited_index = 0
            self._samples.append(now - self._awaited_since)
            self._median_s = sorted(self._samples)[SAMPLE_COUNT // 2]
            if self.is_late:
                self._last_late_at = now

    def lateness_s(self, now: float) -> float:
        """Return this node's median lateness or its current lateness, whichever is greater."""
        current_s = now - self._awaited_since if self.awaited_index else 0.0
        return max(self._median_s, current_s, self.timer_delay_s if self.is_starved else 0.0)

    def on_delayed(self, now: float) -> None:
        """Record that a transaction is waiting because this machine is lagging or backing off."""
        if now - self._last_delayed_at > DELAY_GAP_S_MAX:
            self._delayed_since = now
        self._last_delayed_at = now

    def reset_delay(self) -> None:
        """Discard the delay recorded so far, because it was not caused by a slow machine."""
        self._last_delayed_at = float("-inf")

    def update_slowness(self, now: float) -> None:
        """Update `is_slow`. Call this about once a second.

        The flag is not cleared just because transactions are no longer delayed, since a load
        balancer may simply have stopped sending traffic to this machine.
        """
        is_far_behind = self.lateness_s(now) > LATE_CATCH_UP_TIMEOUT_S
        if is_far_behind and self.awaited_index:
            self._last_late_at = now
        elif self._has_recovered(now):
            self.reset()
            return
        is_to_blame = (self.is_late or is_far_behind) and self._is_delaying_transactions(now)
        if self._median_s > LATE_CATCH_UP_TIMEOUT_S or is_to_blame:
            self.is_slow = True

    def _is_delaying_transactions(self, now: float) -> bool:
        # In a rush, some transaction is always waiting for the applier. That counts only for as
        # long as this machine has been late without interruption.
        since = max(self._delayed_since, self._last_prompt_at)
        is_ongoing = now - self._last_delayed_at <= DELAY_GAP_S_MAX
        return is_ongoing and now - since >= SLOW_DELAY_THRESHOLD_S

    def _has_recovered(self, now: float) -> bool:
        return (self.is_late or self.is_slow) and not self.was_recently_late(now)

    # -- Limiting the use of the write lock ------------------------------------------------------

    def is_backing_off(self, now: float) -> bool:
        """Return whether this machine must wait before it requests the write lock again."""
        return now < self._backoff_until

    def may_request(self, now: float) -> bool:
        """Return whether this machine may send another request for the write lock."""
        if self.is_backing_off(now):
            return False
        if not self.is_starved or now - self._others_wrote_at > RECOVERY_PERIOD_S:
            return True
        # The grant also waits for the processor before the transaction receives it.
        turn_s = min(self._last_hold_s + self.timer_delay_s, LATE_CATCH_UP_TIMEOUT_S)
        return now - self._last_request_at >= (1 + BACKOFF_FACTOR) * turn_s

    def on_request(self, now: float) -> None:
        """Record that a request for the write lock was sent to the leader."""
        self._last_request_at = now

    def on_released(self, held_s: float) -> None:
        """Record how long a local transaction has held the write lock."""
        self._last_hold_s = held_s

    def grant_timeout_s(self, now: float, *, is_repeated: bool) -> float:
        """Return how long this machine may hold the write lock while it is still catching up.

        `is_repeated` is true if the lock was granted for this request before, but was released
        because the machine did not catch up in time.
        """
        if self.is_backing_off(now):
            return 0.0
        if self.lateness_s(now) > LATE_CATCH_UP_TIMEOUT_S or not (self.is_late or is_repeated):
            return self._default_grant_timeout_s
        catch_up_timeout_s = LATE_CATCH_UP_TIMEOUT_S if self.is_late else CATCH_UP_TIMEOUT_S
        return max(self._default_grant_timeout_s, catch_up_timeout_s)

    def on_grant_settled(self, index: int, waited_s: float, now: float) -> None:
        """Record that the lock grant for log index `index` was used or released.

        If this machine is late, start a backoff period proportional to `waited_s`.
        """
        if not self.is_backing_off(now):
            # If the only entry since the previous grant is this machine's own transaction, no
            # other machine is writing, so there is no need to back off.
            others_write = index > self._last_grant_index + 1
            if others_write:
                self._others_wrote_at = now
            if self.is_late and others_write:
                self._backoff_until = now + BACKOFF_FACTOR * min(waited_s, LATE_CATCH_UP_TIMEOUT_S)
            self._last_grant_index = index
