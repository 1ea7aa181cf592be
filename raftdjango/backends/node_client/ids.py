"""Generates unique proposal ids."""

from __future__ import annotations

import os
import threading
import time
import zlib

from django.conf import settings

from raftdjango.backends.node_client import origins
from raftdjango.conf import get_settings
from raftdjango.utils.forks import PerProcess

MACHINE_HASH_SLICE = slice(8, 12)
"""The bytes of a proposal id that identify the machine."""
PROCESS_ID_SLICE = slice(8, 20)
"""The bytes of a proposal id that identify the process."""
ORIGIN_SLICE = slice(8, 24)
"""The bytes of a proposal id that identify the request, task or message, or else the process.

Up to release 0.7, these bytes were the same for all requests of a process.
"""


def machine_hash(name: str) -> bytes:
    """Return the hash that identifies the named machine in its proposal ids."""
    return zlib.crc32(name.encode()).to_bytes(4, "big")


class ProposalIds:
    """Generates ids from a time-based counter, a machine hash, 8 random bytes and an origin number.

    Each process, including a forked child, generates its own random bytes. The counter comes first
    so that ids from all processes sort by time, which lets a commit store its outcomes on a single
    database page. The machine hash and the origin number are used only to list and undo changes.
    """

    def __init__(self) -> None:
        self._lock = PerProcess(threading.Lock)
        self._pid = -1
        self._suffix = b""
        self._counter = 0

    def next(self) -> bytes:
        """Return a new 24-byte id."""
        origin = origins.current().number.to_bytes(4, "big")
        with self._lock.get():
            if self._pid != os.getpid():
                machine_id = machine_hash(get_settings().node_id if settings.configured else "")
                self._suffix = machine_id + os.urandom(8)
                self._pid = os.getpid()
                self._counter = 0
            self._counter = max(self._counter + 1, time.time_ns())
            return self._counter.to_bytes(8, "big") + self._suffix + origin


proposal_ids = ProposalIds()
