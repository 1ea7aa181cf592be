"""Helpers that write and read the snapshots in a store."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

from raftcore.storage import SnapshotStore
from raftcore.types import SnapshotMeta
from tests.raftcore.storage.logs import snapshot


def meta(index: int, term: int = 1, size: int = 0) -> SnapshotMeta:
    return replace(snapshot(index, term), size=size)


def put(store: SnapshotStore, what: SnapshotMeta, *chunks: bytes) -> SnapshotMeta:
    writer = store.begin(what)
    for chunk in chunks:
        writer.write(chunk)
    return writer.commit()


def read_content(store: SnapshotStore, what: SnapshotMeta, offset: int = 0) -> bytes:
    """Return the content from `offset` on, reading a few bytes at a time."""
    with closing(store.open(what, offset)) as reader:
        parts = []
        while part := reader.read(7):
            parts.append(part)
        assert reader.read(7) == b""
        return b"".join(parts)
