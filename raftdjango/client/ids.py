"""The source of proposal ids."""

from __future__ import annotations

import os
import threading
import time


class ProposalIds:
    """A generator of ids that consist of a counter, which follows the clock, and 16 random bytes.

    Each process draws its own random bytes, also after a fork. The counter comes first, so the ids
    of all workers sort by time and a commit stores its outcomes on one page of the database.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = -1
        self._process = b""
        self._counter = 0

    def next(self) -> bytes:
        """Return a new id of 24 bytes."""
        with self._lock:
            if self._pid != os.getpid():
                self._pid, self._process, self._counter = os.getpid(), os.urandom(16), 0
            self._counter = max(self._counter + 1, time.time_ns())
            return self._counter.to_bytes(8, "big") + self._process


proposal_ids = ProposalIds()
