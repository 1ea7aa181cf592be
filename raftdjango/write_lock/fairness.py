"""Decides how long and how often this machine may hold the write lock while it catches up.

A transaction can begin only after its machine has applied all earlier writes, and all other
writers wait in the meantime. If a slow machine always released the lock instead of waiting, it
would starve, because the other machines keep writing while it catches up. If it always kept the
lock, it would slow down the whole cluster. As a compromise, a lagging machine keeps the lock for a
limited time, and then backs off for several times as long.

A machine is *late* if it usually applies entries noticeably later than the other nodes. It is
*slow* if it is so late that it should be taken out of service. Because lateness is relative, no
machine is late if all disks are equally slow.
"""

from __future__ import annotations

from collections import deque

LATENESS_THRESHOLD_S = 0.06
"""Median apply lag, relative to the other nodes, at which a machine is considered late."""
SAMPLE_COUNT = 5
"""Number of lateness measurements to keep. Their median is used, so outliers have no effect."""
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
        self.reset()

    def reset(self) -> None:
        """Discard all measurements and the state derived from them."""
        self.awaited_index = 0
        """The log index whose apply delay is being measured, or 0 if no measurement is running."""
        self.is_late = False
        self.is_slow = False
        self._measured_index = 0
        self._last_grant_index = 0
        self._samples = deque([0.0] * SAMPLE_COUNT, maxlen=SAMPLE_COUNT)
        self._median_s = 0.0
        self._awaited_since = 0.0
        self._last_late_at = 0.0
        self._backoff_until = 0.0
        self._delayed_since = float("-inf")
        self._last_delayed_at = float("-inf")

    # -- Measuring lateness ----------------------------------------------------------------------

    def on_peer_applied(self, peer_index: int, local_index: int, now: float) -> None:
        """Start timing how long this node takes to reach another node's applied index.

        Only one measurement runs at a time.
        """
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
            self.is_late = self._median_s >= LATENESS_THRESHOLD_S
            if self.is_late:
                self._last_late_at = now

    def lateness_s(self, now: float) -> float:
        """Return this node's median lateness or its current lateness, whichever is greater."""
        current_s = now - self._awaited_since if self.awaited_index else 0.0
        return max(self._median_s, current_s)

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
        is_delaying = (
            now - self._last_delayed_at <= DELAY_GAP_S_MAX
            and now - self._delayed_since >= SLOW_DELAY_THRESHOLD_S
        )
        if self._median_s > LATE_CATCH_UP_TIMEOUT_S or (
            is_delaying and (self.is_late or is_far_behind)
        ):
            self.is_slow = True

    def _has_recovered(self, now: float) -> bool:
        return (self.is_late or self.is_slow) and now - self._last_late_at >= RECOVERY_PERIOD_S

    # -- Limiting the use of the write lock ------------------------------------------------------

    def is_backing_off(self, now: float) -> bool:
        """Return whether this machine must wait before it requests the write lock again."""
        return now < self._backoff_until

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
            if self.is_late and index > self._last_grant_index + 1:
                self._backoff_until = now + BACKOFF_FACTOR * min(waited_s, LATE_CATCH_UP_TIMEOUT_S)
            self._last_grant_index = index
