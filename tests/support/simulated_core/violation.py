"""Helpers shared by the simulator's invariant checks."""

from __future__ import annotations

from collections.abc import Iterable

from raftcore import Entry, EntryKind, Membership


class Violation(AssertionError):
    """An invariant was violated."""


def is_quorum(membership: Membership, names: Iterable[str]) -> bool:
    """Return whether `names` include a majority of each non-empty voter set (paper §6)."""
    chosen = set(names)
    halves = (membership.voters, membership.voters_outgoing)
    return all(2 * len(half & chosen) > len(half) for half in halves if half)


def same(entry: Entry, known: Entry, *, witness: bool) -> bool:
    """Return whether `entry` equals `known` or, on a witness, is `known` without its data."""
    if entry is known or entry == known:
        return True
    return (
        witness
        and (entry.kind, known.kind) == (EntryKind.WITNESSED, EntryKind.COMMAND)
        and (entry.index, entry.term, entry.time_ms) == (known.index, known.term, known.time_ms)
        and not entry.data
    )
