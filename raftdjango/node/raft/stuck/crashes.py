"""Notices an entry that kills the raftnode, for example by using all memory.

A raftnode that dies at each start cannot take part in `raftctl reject`. After a few deaths at the
same entry, the node therefore pauses before it tries again.
"""

from __future__ import annotations

import os
import struct
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.applier import EnvironmentFault
from raftdjango.data_dir import layout

if TYPE_CHECKING:
    from pathlib import Path

DEATHS_MAX = 3
PAUSE_S = 60.0
_NOTE = struct.Struct("<QQ")
"""The index of the entry being applied, and how often the raftnode has died at it before."""


class KeepsDying(EnvironmentFault):
    """The raftnode has died at this entry several times in a row."""


class CrashCounter:
    """Notes in a file which entry is being applied. Only a process that dies leaves the file."""

    def __init__(self, group_dir: Path, *, last_index: int) -> None:
        """Watch the entries up to the log's present `last_index`, so that new ones cost nothing."""
        self._path = group_dir / layout.APPLYING
        self._last_index = last_index
        self._descriptor: int | None = None
        self._lock = threading.Lock()
        """Keeps `close` from ending the descriptor while the applier's thread writes to it."""
        self._died_at = self._deaths = 0
        with suppress(OSError, struct.error):
            self._died_at, earlier = _NOTE.unpack(self._path.read_bytes())
            self._deaths = earlier + 1

    def on_entry(self, index: int) -> None:
        """Note that the applier begins an entry, or raise `KeepsDying`."""
        if index > self._last_index:
            return
        deaths = self._deaths if index == self._died_at else 0
        with self._lock, suppress(OSError):  # A full disk must not stop the applier here.
            if self._last_index:
                if self._descriptor is None:
                    self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
                os.pwrite(self._descriptor, _NOTE.pack(index, deaths), 0)
        if deaths >= DEATHS_MAX:
            raise KeepsDying(
                f"The raftnode has died {deaths} times in a row while it applied entry {index}, "
                f"perhaps for lack of memory. It tries again in {PAUSE_S:.0f} seconds."
            )

    def close(self) -> None:
        """Remove the file, because the raftnode has not died."""
        with self._lock, suppress(OSError):
            self._last_index = 0
            if self._descriptor is not None:
                os.close(self._descriptor)
                self._descriptor = None
            self._path.unlink()
