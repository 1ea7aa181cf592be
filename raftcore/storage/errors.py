"""Errors of the log and snapshots on disk; each message says what to do."""

from __future__ import annotations

import errno
from pathlib import Path

from raftcore.errors import RaftError


class StorageError(RaftError):
    """The base of all errors of the log and snapshot stores."""


class LogDamaged(StorageError):
    """The log on disk differs from what was written. No file was changed.

    The log refuses to open, because a node that continued with the remaining entries would have
    forgotten votes and acknowledged entries.
    """

    def __init__(self, path: Path, offset: int, what: str) -> None:
        super().__init__(
            f"The Raft log is damaged: {path}, offset {offset}: {what}. The file was left as it "
            "is. Check the disk. This node must not go on with what is left of its log: let it "
            "come back as a new member, with a new node id and an empty data directory."
        )
        self.path = path
        self.offset = offset
        self.what = what


class LogLocked(StorageError):
    """Another process has this log open."""

    def __init__(self, folder: Path) -> None:
        super().__init__(
            f"The Raft log in {folder} is in use by another process. Stop that one first."
        )
        self.folder = folder


class LogVersionUnknown(StorageError):
    """The log was written by another version of this program."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(
            f"The Raft log has format version {found}; this program reads version {known}. "
            "Start it with the version of the program that wrote it."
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
    """There is no such snapshot, or no usable one."""


class SnapshotDamaged(StorageError):
    """A snapshot's content differs from what was written. No file was changed.

    A node can start from an older snapshot only if the log continues from that one. Otherwise
    entries would be missing, and the state machine would go back in time.
    """

    def __init__(self, name: str, what: str) -> None:
        super().__init__(
            f"The snapshot {name} is damaged: {what}. The file was left as it is. Check the disk. "
            "A node that starts goes on from an older snapshot and takes a new one; only where "
            "none reaches the log it must come back as a new member, with a new node id and an "
            "empty data directory."
        )
        self.name = name
        self.what = what


def snapshot_failed(folder: Path, doing: str, error: OSError) -> SnapshotFailed:
    """Return the `SnapshotFailed` for a failed file operation, with advice for the operator."""
    return SnapshotFailed(f"{doing} a snapshot in {folder} failed ({error}). {advice(error)}")


def log_failed(folder: Path, doing: str, error: OSError) -> LogFailed:
    """Return the `LogFailed` for a failed file operation, with advice for the operator."""
    return LogFailed(
        f"The Raft log in {folder} cannot go on: {doing} failed ({error}). {advice(error)}"
    )


def advice(error: OSError) -> str:
    """Return a sentence that tells the operator what to do about an `OSError`."""
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return "The disk is full: make room there, and start the node again if it has ended."
    if error.errno == errno.EFBIG:
        return "Raise this process's limit for the size of a file and start the node again."
    if error.errno in {errno.EACCES, errno.EPERM, errno.EROFS}:
        return "Make the folder writable for this user and start the node again."
    return "Check the disk and start the node again: it goes on from what is there."
