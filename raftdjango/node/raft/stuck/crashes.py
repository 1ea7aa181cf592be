"""Detects an entry that crashes the raftnode, for example by exhausting its memory.

A raftnode that crashes on every start cannot take part in `raftctl reject`. After several crashes
at the same entry, the node therefore pauses before it tries the entry again.
"""

from __future__ import annotations

import os
import struct
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.node.applier import EnvironmentFault
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from pathlib import Path

CRASHES_MAX = 3
"""Number of consecutive crashes at the same entry after which the node pauses."""
CRASH_RETRY_DELAY_S = 60.0
"""Time to wait before retrying an entry that has repeatedly crashed the raftnode."""
_RECORD = struct.Struct("<QQ")
"""The index of the entry being applied, and the number of previous crashes at that entry."""


class CrashLoop(EnvironmentFault):
    """Raised when the raftnode has crashed at the same entry several times in a row."""


class CrashCounter:
    """Counts crashes using a marker file that is removed when the group is closed normally.

    Only entries up to `last_index`, the end of the log when it was opened, are recorded. New
    entries therefore incur no overhead.
    """

    def __init__(self, group_dir: Path, *, last_index: int) -> None:
        self._path = group_dir / layout.APPLYING
        self._last_index = last_index
        self._descriptor: int | None = None
        self._lock = threading.Lock()
        """Prevents `close` from closing the descriptor while the applier thread is writing."""
        self._crash_index = 0
        self._crash_count = 0
        with suppress(OSError, struct.error):
            self._crash_index, previous_crashes = _RECORD.unpack(self._path.read_bytes())
            self._crash_count = previous_crashes + 1

    def on_entry(self, index: int) -> None:
        """Record the next entry to apply. Raise `CrashLoop` if it has caused too many crashes."""
        if index > self._last_index:
            return
        crashes = self._crash_count if index == self._crash_index else 0
        # Failing to write the record, for example on a full disk, must not stop the applier.
        with self._lock, suppress(OSError):
            if self._last_index:  # `close` sets this index to 0.
                if self._descriptor is None:
                    self._descriptor = unsynced.open_descriptor(self._path)
                os.pwrite(self._descriptor, _RECORD.pack(index, crashes), 0)
        if crashes >= CRASHES_MAX:
            raise CrashLoop(
                f"The raftnode has crashed {crashes} times in a row while applying entry {index}, "
                "possibly because it ran out of memory. The entry will be retried in "
                f"{CRASH_RETRY_DELAY_S:.0f} seconds."
            )

    def close(self) -> None:
        """Remove the marker file so that this shutdown is not counted as a crash."""
        with self._lock, suppress(OSError):
            self._last_index = 0
            if self._descriptor is not None:
                os.close(self._descriptor)
                self._descriptor = None
            unsynced.remove(self._path)
