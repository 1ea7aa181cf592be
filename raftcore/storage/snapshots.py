"""The interface of a snapshot store, a store in memory, and the choice of a snapshot at startup.

A store keeps the newest few snapshots, and never exposes an incomplete one. Several threads may
read and write a store at the same time, but only one thread at a time may use each writer or
reader.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from hashlib import sha256
from typing import Protocol

from raftcore.storage.errors import SnapshotDamaged, SnapshotFailed, SnapshotMissing
from raftcore.storage.protocol import LogReader
from raftcore.types import SnapshotMeta

KEEP = 3
"""The default number of snapshots that a store keeps: the snapshot from which the log continues,
plus one taken and one received since then, which the log may not have recorded yet.
"""

Key = tuple[int, int]
"""A snapshot's index and term. A newer snapshot has a greater key."""


class SnapshotWriter(Protocol):
    """A snapshot being written; readers cannot see it before it is committed."""

    @property
    def offset(self) -> int:
        """The number of bytes written so far."""

    def write(self, chunk: bytes) -> None:
        """Append bytes. If this raises `SnapshotFailed`, the snapshot is discarded."""

    def commit(self) -> SnapshotMeta:
        """Make the snapshot durable and visible, and return its metadata with the size filled in.

        Raise `SnapshotFailed` if that fails, or if the metadata passed to `begin` stated a
        different size.
        """

    def abort(self) -> None:
        """Discard the snapshot. This does nothing after a commit or a failure."""


class SnapshotReader(Protocol):
    """Reads one snapshot's content, and keeps working even if the store removes the snapshot."""

    @property
    def meta(self) -> SnapshotMeta:
        """The snapshot's metadata."""

    @property
    def sha256(self) -> bytes:
        """The SHA-256 digest of the snapshot's whole content."""

    def read(self, length: int) -> bytes:
        """Return the next `length` bytes, or fewer if the content ends first."""

    def close(self) -> None:
        """Close the snapshot's file."""


class SnapshotStore(Protocol):
    """A store for one node's snapshots."""

    def begin(self, meta: SnapshotMeta) -> SnapshotWriter:
        """Begin to write a snapshot. Several may be written at once.

        On commit, the snapshot replaces any other with the same index and term.
        """

    def open(self, meta: SnapshotMeta, offset: int = 0) -> SnapshotReader:
        """Open the snapshot with this index and term, for reading from `offset` on.

        Raise `SnapshotMissing` if there is none. Raise `SnapshotDamaged` if its content does not
        match its digest, which is verified at least once after the store is opened, before any byte
        is returned.
        """

    def latest(self) -> SnapshotMeta | None:
        """Return the newest snapshot's metadata, or None if the store is empty.

        Raise `SnapshotDamaged` if the newest snapshot's metadata cannot be read.
        """

    def snapshots(self) -> list[SnapshotMeta]:
        """Return the metadata of all snapshots whose metadata is readable, newest first."""


def starting_point(
    store: SnapshotStore, log: LogReader, *, witness: bool = False
) -> tuple[SnapshotMeta | None, list[SnapshotDamaged]]:
    """Return the snapshot to start a state machine from, and an error for each corrupt snapshot
    that was skipped.

    The result is the newest intact snapshot from which the log continues. It is None if there is no
    such snapshot but the log goes back to the first entry. Otherwise entries would be missing, and
    this raises `SnapshotDamaged` or `SnapshotMissing`. Pass the result to `raftcore.align`, and
    report corrupt snapshots to the operator, who has to check the disk.

    A witness stores no snapshots, so its result is the metadata recorded in its log.
    """
    if witness:
        return log.snapshot, []
    damaged = []
    try:
        store.latest()
    except SnapshotDamaged as damage:
        damaged.append(damage)
    for meta in store.snapshots():
        if meta.index < log.first_index - 1:
            break
        try:
            store.open(meta).close()
        except SnapshotDamaged as damage:
            damaged.append(damage)
        else:
            return meta, damaged
    if log.first_index == 1:
        return None, damaged
    if damaged:
        raise damaged[0]
    raise SnapshotMissing(
        f"The log begins at index {log.first_index}, but no snapshot covers the earlier entries. "
        "Either the log or the snapshots were lost or restored from a different copy. Restore the "
        "matching files, or add this node to the cluster as a new member, with a new node id and "
        "an empty data directory."
    )


def key_of(meta: SnapshotMeta) -> Key:
    return meta.index, meta.term


def check_keep(keep: int) -> int:
    if keep < 1:
        raise ValueError(f"keep ({keep}) must be positive.")
    return keep


def finished(meta: SnapshotMeta, size: int) -> SnapshotMeta:
    """Return `meta` with the size filled in. Raise `SnapshotFailed` if `meta` states a different
    size.
    """
    if meta.size not in (0, size):
        raise SnapshotFailed(
            f"The snapshot at index {meta.index} has {size} bytes instead of {meta.size}."
        )
    return replace(meta, size=size)


class MemorySnapshots:
    """A `SnapshotStore` for tests and simulations."""

    def __init__(self, keep: int = KEEP) -> None:
        self._keep = check_keep(keep)
        self._held: dict[Key, tuple[SnapshotMeta, bytes]] = {}
        self._lock = threading.Lock()

    def begin(self, meta: SnapshotMeta) -> SnapshotWriter:
        return _MemoryWriter(self, meta)

    def open(self, meta: SnapshotMeta, offset: int = 0) -> SnapshotReader:
        stored = self._held.get(key_of(meta))
        if stored is None:
            raise SnapshotMissing(f"There is no snapshot at index {meta.index}, term {meta.term}.")
        check_offset(offset, stored[0])
        return _MemoryReader(*stored, offset)

    def latest(self) -> SnapshotMeta | None:
        return next(iter(self.snapshots()), None)

    def snapshots(self) -> list[SnapshotMeta]:
        with self._lock:
            return [self._held[key][0] for key in sorted(self._held, reverse=True)]

    def _put(self, meta: SnapshotMeta, content: bytes) -> None:
        with self._lock:
            self._held[key_of(meta)] = meta, content
            for key in sorted(self._held, reverse=True)[self._keep :]:
                del self._held[key]


def check_offset(offset: int, meta: SnapshotMeta) -> None:
    if not 0 <= offset <= meta.size:
        raise ValueError(f"Offset {offset} is outside the snapshot, which has {meta.size} bytes.")


class _MemoryWriter:
    def __init__(self, store: MemorySnapshots, meta: SnapshotMeta) -> None:
        self._store = store
        self._meta = meta
        self._content: bytearray | None = bytearray()
        self.offset = 0

    def write(self, chunk: bytes) -> None:
        self._open().extend(chunk)
        self.offset += len(chunk)

    def commit(self) -> SnapshotMeta:
        content = bytes(self._open())
        self._content = None
        meta = finished(self._meta, len(content))
        self._store._put(meta, content)
        return meta

    def abort(self) -> None:
        self._content = None

    def _open(self) -> bytearray:
        if self._content is None:
            raise SnapshotFailed("This snapshot has already been committed or aborted.")
        return self._content


class _MemoryReader:
    def __init__(self, meta: SnapshotMeta, content: bytes, offset: int) -> None:
        self.meta = meta
        self._content = content
        self._offset = offset

    @property
    def sha256(self) -> bytes:
        return sha256(self._content).digest()

    def read(self, length: int) -> bytes:
        chunk = self._content[self._offset : self._offset + length]
        self._offset += len(chunk)
        return chunk

    def close(self) -> None:
        """Do nothing, since a reader in memory holds no file."""
