"""Gives a server that is short of CPU time the chance to accept its waiting connections.

Reads and health checks can overtake writes only after they have been accepted. If the views use up
the CPU, connections collect in the socket instead, where they are served in order. The server then
stops starting writes until the socket is empty. It does so for at most half of the time, because a
flood of connections must not stop all writes.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftdjango.admission.gate import RequestGate

TOLERATED_S = 0.03
"""How long the socket may have waiting connections before the first pause."""
PAUSE_S_MAX = 0.2


class SocketBacklog:
    """Pauses the gate's writes while connections keep waiting."""

    def __init__(self, gate: RequestGate) -> None:
        self._gate = gate
        self._next_pause_at = math.inf
        self._has_paused = False

    def update(self, *, is_waiting: bool) -> None:
        """Record whether another connection is waiting to be accepted."""
        now = time.monotonic()
        if not is_waiting:
            if self._has_paused:
                self._gate.pause_writes(0)
            self._has_paused = False
            self._next_pause_at = math.inf
        elif now >= self._next_pause_at:
            self._gate.pause_writes(PAUSE_S_MAX)
            self._has_paused = True
            self._next_pause_at = now + 2 * PAUSE_S_MAX
        elif not self._has_paused:
            self._next_pause_at = min(self._next_pause_at, now + TOLERATED_S)
        elif now >= self._next_pause_at - PAUSE_S_MAX:
            self._gate.pause_writes(0)  # The pause has expired, but the queued writes are asleep.
