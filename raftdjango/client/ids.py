"""Generates unique proposal ids."""

from __future__ import annotations

import os
import threading
import time
import zlib

from django.conf import settings

from raftdjango.conf import get_settings
from raftdjango.fileio.forks import PerProcess

MACHINE_HASH_SLICE = slice(8, 12)
"""The bytes of a proposal id that identify the machine."""
PROCESS_ID_SLICE = slice(8, 24)
"""The bytes of a proposal id that identify the process."""


def machine_hash(name: str) -> bytes:
    """Return the hash that identifies the named machine in its proposal ids."""
    return zlib.crc32(name.encode()).to_bytes(4, "big")


class ProposalIds:
    """Generates ids that consist of a time-based counter, a machine hash and 12 random bytes.

    Each process, including a forked child, generates its own random bytes. The counter comes first
    so that ids from all processes sort by time, which lets a commit store its outcomes on a single
    database page. The machine hash is used only by `raftctl history`.
    """

    def __init__(self) -> None:
        self._lock = PerProcess(threading.Lock)
        self._pid = -1
        self._suffix = b""
        self._counter = 0

    def next(self) -> bytes:
        """Return a new 24-byte id."""
        with self._lock.get():
            if self._pid != os.getpid():
                machine_id = machine_hash(get_settings().node_id if settings.configured else "")
                self._suffix = machine_id + os.urandom(12)
                self._pid = os.getpid()
                self._counter = 0
            self._counter = max(self._counter + 1, time.time_ns())
            return self._counter.to_bytes(8, "big") + self._suffix


proposal_ids = ProposalIds()
