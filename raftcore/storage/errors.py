"""Errors of the log and snapshot stores. Their messages tell the operator what to do."""

from __future__ import annotations

import errno
from pathlib import Path

from raftcore.errors import RaftError


class StorageError(RaftError):
    """The base class of all errors of the log and snapshot stores."""


class LogDamaged(StorageError):
    """The log on disk is corrupt. No file was modified.

    The log refuses to open, because a node that continued with the remaining entries would have
    forgotten votes and acknowledged entries.
    """

    def __init__(self, path: Path, offset: int, what: str) -> None:
        super().__init__(
            f"The Raft log is corrupt: {path}, offset {offset}: {what}. The file was not modified. "
            "Check the disk. This node must not continue with the remainder of its log. Add it to "
            "the cluster as a new member, with a new node id and an empty data directory."
        )
        self.path = path
        self.offset = offset
        self.what = what


class LogLocked(StorageError):
    """Another process has this log open."""

    def __init__(self, folder: Path) -> None:
        super().__init__(
            f"The Raft log in {folder} is in use by another process. Stop that process first."
        )
        self.folder = folder


class LogVersionUnknown(StorageError):
    """The log was written by another version of this program."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(
            f"The Raft log has format version {found}, but this program supports version {known}. "
            "Start the node with the version of the program that wrote the log."
        )


class LogFailed(StorageError):
    """A write or sync of the log failed. The log is unusable until it is opened again, since it is
    unknown what reached the disk.
    """


class LogNotCompacted(StorageError):
    """The log could not be compacted. It is unchanged and still usable, but keeps growing."""


class SnapshotFailed(StorageError):
    """A snapshot could not be written or read. No partial file is left, and the driver can try
    again."""


class SnapshotMissing(StorageError):
    """The requested snapshot does not exist, or no usable snapshot is available."""


class SnapshotDamaged(StorageError):
    """A snapshot is corrupt. No file was modified.

    A node can start from an older snapshot only if the log continues from that snapshot. Otherwise
    entries would be missing, and the state machine would go back in time.
    """

    def __init__(self, name: str, what: str) -> None:
        super().__init__(
            f"The snapshot {name} is corrupt: {what}. The file was not modified. Check the disk. "
            "At startup, the node falls back to an older snapshot and takes a new one. If the log "
            "does not continue from any older snapshot, add the node to the cluster as a new "
            "member, with a new node id and an empty data directory."
        )
        self.name = name
        self.what = what


def snapshot_failed(folder: Path, doing: str, error: OSError) -> SnapshotFailed:
    """Return the `SnapshotFailed` for a failed file operation, with advice for the operator."""
    return SnapshotFailed(f"{doing} a snapshot in {folder} failed ({error}). {advice(error)}")


def log_failed(folder: Path, doing: str, error: OSError) -> LogFailed:
    """Return the `LogFailed` for a failed file operation, with advice for the operator."""
    return LogFailed(
        f"The Raft log in {folder} is unusable because {doing} failed ({error}). {advice(error)}"
    )


def advice(error: OSError) -> str:
    """Return a sentence that tells the operator what to do about an `OSError`."""
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return "The disk is full. Free some space, and restart the node if it has exited."
    if error.errno == errno.EFBIG:
        return "Raise the file size limit of this process and restart the node."
    if error.errno in {errno.EACCES, errno.EPERM, errno.EROFS}:
        return "Make the directory writable by this user and restart the node."
    return "Check the disk and restart the node. It will resume from the data on disk."
