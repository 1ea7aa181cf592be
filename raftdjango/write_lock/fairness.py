"""How long this machine may keep the write lock while it catches up, and how often.

A transaction begins only when its machine shows all earlier writes, and all other writers wait
meanwhile. A slow machine that always gave the lock back would never get its turn, because the others
write on while it catches up. One that always kept the lock would set the pace of the cluster. So a
machine that is late keeps the lock for a while, and then rests for several times as long.

Lateness is measured against the other nodes. Where all disks are slow, no machine is late.
"""

from __future__ import annotations

from collections import deque

LATE_S = 0.06
"""A machine is late if it usually applies entries so long after another node has."""
SAMPLES = 5
"""The median of so many measurements is what is usual, so that one hiccup does not count."""
TURN_S = 2.0
"""The longest time for which a machine makes writers wait that are ahead of it."""
SHARED_TURN_S = 15.0
"""The same while no other is ahead. It leaves the holder half of its time."""
REST = 4
"""A late machine rests so many times as long as it has made the others wait."""
KEPT_S = 10.0
"""A late machine is slow if some of its transactions have been waiting for it all this time."""
PAUSE_S = 1.0
"""A shorter time without such a transaction is no interruption."""
RECOVERY_S = 30.0
"""A machine is slow no more when it has not been late for so long."""


class LockFairness:
    """One machine's lateness in one group, and what follows from it. Times are monotonic seconds."""

    def __init__(self, lapse_s: float) -> None:
        """`lapse_s` is how long a machine that is not known to be late keeps a first grant."""
        self._lapse_s = lapse_s
        self.forget()

    def forget(self) -> None:
        """Drop all measurements, and what has followed from them."""
        self.awaited = 0
        """The entry that another node has applied and this one has not, or 0."""
        self._measured_index = self._turn_index = 0
        self.is_late = self.is_slow = False
        self._samples = deque([0.0] * SAMPLES, maxlen=SAMPLES)
        self._usual_s = 0.0
        self._awaited_since = self._late_at = self._rests_until = 0.0
        self._kept_since = self._kept_at = float("-inf")

    # -- measuring -------------------------------------------------------------------------------

    def compare(self, theirs: int, ours: int, now: float) -> None:
        """Take another node's applied index, and this one's. One measurement runs at a time."""
        if not self.awaited and theirs > self._measured_index:
            self.awaited = self._measured_index = theirs
            self._awaited_since = now
            self.on_applied(ours, now)

    def on_applied(self, index: int, now: float) -> None:
        """Take this node's applied index. Only needed while an entry is `awaited`."""
        if 0 < self.awaited <= index:
            self.awaited = 0
            self._samples.append(now - self._awaited_since)
            self._usual_s = sorted(self._samples)[SAMPLES // 2]
            self.is_late = self._usual_s >= LATE_S
            if self.is_late:
                self._late_at = now

    def lateness_s(self, now: float) -> float:
        """Return how long after the others this node usually applies entries, or now, if longer."""
        return max(self._usual_s, now - self._awaited_since if self.awaited else 0.0)

    def on_kept(self, now: float) -> None:
        """Note that a transaction waits because this machine catches up or rests."""
        if now - self._kept_at > PAUSE_S:
            self._kept_since = now
        self._kept_at = now

    def excuse(self) -> None:
        """Note that the transactions have so far waited for something else than slowness."""
        self._kept_at = float("-inf")

    def judge(self, now: float) -> None:
        """Decide whether the machine `is_slow`. Call this about once a second.

        That state does not end when the transactions stay away, as a load balancer has them do.
        """
        is_far_behind = self.lateness_s(now) > TURN_S
        if is_far_behind and self.awaited:
            self._late_at = now
        elif (self.is_late or self.is_slow) and now - self._late_at >= RECOVERY_S:
            self.forget()
            return
        is_kept = now - self._kept_at <= PAUSE_S and now - self._kept_since >= KEPT_S
        self.is_slow |= self._usual_s > TURN_S or (is_kept and (self.is_late or is_far_behind))

    # -- the write lock --------------------------------------------------------------------------

    def rests(self, now: float) -> bool:
        """Return whether the machine must not ask for the write lock now."""
        return now < self._rests_until

    def patience_s(self, now: float, *, is_repeated: bool) -> float:
        """Return for how long the machine may keep a grant that it cannot use yet.

        A request `is_repeated` if it has given a grant back before.
        """
        if self.rests(now):
            return 0.0
        if self.lateness_s(now) > TURN_S or not (self.is_late or is_repeated):
            return self._lapse_s
        return max(self._lapse_s, TURN_S if self.is_late else SHARED_TURN_S)

    def on_turn(self, index: int, waited_s: float, now: float) -> None:
        """Note that the grant which names this entry was used or given back after so long."""
        if not self.rests(now):
            # If only its own transaction has come since its last turn, no other machine writes.
            if self.is_late and index > self._turn_index + 1:
                self._rests_until = now + REST * min(waited_s, TURN_S)
            self._turn_index = index

    def describe(self, now: float) -> str:
        """Return a clause about the lateness, whose subject is the machine."""
        return f"applies writes {self.lateness_s(now):.1f} s later than the other nodes"
