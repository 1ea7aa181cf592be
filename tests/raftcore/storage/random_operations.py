"""Random appends and compactions that are valid for a given log."""

from __future__ import annotations

import random

from raftcore.storage import LogStore
from raftcore.types import Entry, SnapshotMeta
from tests.raftcore.storage.logs import entry, snapshot


def covered(log: LogStore) -> int:
    return log.snapshot.index if log.snapshot else 0


def drawn_append(rng: random.Random, log: LogStore, term: int) -> list[Entry]:
    """Draw entries that extend the log or replace a suffix of it."""
    first = rng.randint(max(covered(log) + 1, log.last_index - 4), log.last_index + 1)
    if rng.random() < 0.7:
        first = log.last_index + 1
    return [
        entry(index, term, bytes(rng.randrange(600)))
        for index in range(first, first + rng.randrange(6))
    ]


def drawn_compaction(rng: random.Random, log: LogStore) -> tuple[SnapshotMeta, int] | None:
    if covered(log) == log.last_index or log.first_index > log.last_index:
        return None
    index = rng.randint(max(covered(log), log.first_index), log.last_index)
    return snapshot(index, log.term(index)), rng.randint(0, index)
