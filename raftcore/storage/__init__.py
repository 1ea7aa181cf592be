"""Stores for the log and for snapshots, on disk and in memory.

protocol           the interfaces of a log store, and their threading rules
wal                the log on disk: append, read, compact and reset
  log_index        finds the frame on disk that holds an entry
  segment_folder   names, creates and removes segment files, and locks their directory
  segment, record  the format of segment files and their frames, and of a frame's payload
  contents         a summary of each full segment, which speeds up startup
  log_base         the small file that records where a compacted log begins
  recovery         reads the log at startup, and detects corruption
  compacted        reads compacted entries that are still in a segment file
memory             the log in memory
entry_runs         argument checks that both logs share
snapshots          the interface of a snapshot store, a store in memory, and `starting_point`
disk_snapshots     the snapshot store on disk
disk               file operations, which tests replace
errors             the stores' exceptions
"""

from raftcore.storage.disk_snapshots import DiskSnapshots
from raftcore.storage.errors import (
    LogDamaged,
    LogFailed,
    LogLocked,
    LogNotCompacted,
    LogVersionUnknown,
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotMissing,
    StorageError,
)
from raftcore.storage.memory import MemoryLog
from raftcore.storage.protocol import LogReader, LogStore
from raftcore.storage.snapshots import (
    MemorySnapshots,
    SnapshotReader,
    SnapshotStore,
    SnapshotWriter,
    starting_point,
)
from raftcore.storage.wal import SEGMENT_BYTES, WriteAheadLog

__all__ = [
    "SEGMENT_BYTES",
    "DiskSnapshots",
    "LogDamaged",
    "LogFailed",
    "LogLocked",
    "LogNotCompacted",
    "LogReader",
    "LogStore",
    "LogVersionUnknown",
    "MemoryLog",
    "MemorySnapshots",
    "SnapshotDamaged",
    "SnapshotFailed",
    "SnapshotMissing",
    "SnapshotReader",
    "SnapshotStore",
    "SnapshotWriter",
    "StorageError",
    "WriteAheadLog",
    "starting_point",
]
