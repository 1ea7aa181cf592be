"""Decides whether the cache's entries were computed from data that has since been replaced.

A restore and the emptying of the cache are entries in different logs, so they cannot be atomic, and
a recovery runs while the cache cannot be written at all. The cache therefore detects both itself.
It is *obsolete* if either of the following is true for another database:

* The database has a different cluster id than the cache's marks, as it does after a recovery.
* A restore was announced with a mark in the bucket `RESTORE_PENDING`, and the database's schema
  version has passed that mark. Every restore advances the schema version. If an announced restore
  never happens, the next migration empties the cache, which is unnecessary but safe.

Reads of an obsolete cache miss, and the first write empties it. That write records a *baseline*:
the position at which the database's current data begins. A machine that has not reached the
baseline still has the replaced data, so it must not fill the cache.

`get()` needs no additional query for this, because it reads the key's marks anyway.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.cache import marks
from raftdjango.conf import replicated_aliases
from raftdjango.transaction.positions import (
    REMEMBER_APPLIED_S,
    Position,
    schema_position,
    used_databases,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

_clusters: dict[str, tuple[str, float]] = {}
"""The cluster of each database, and when it was read."""


class RestoreState(NamedTuple):
    """How a writer's data relates to the data from which the cache was filled."""

    replaced_aliases: set[str]
    """The databases that make the cache obsolete."""
    missing_baselines: list[Position]
    """The baselines to record for databases that no earlier writer has used."""
    is_writer_behind: bool

    @property
    def allows_blind_write(self) -> bool:
        """Whether the writer can store its values without any further step."""
        return not (self.replaced_aliases or self.missing_baselines or self.is_writer_behind)


def read_state(query: marks.Query, positions: Sequence[Position]) -> RestoreState:
    """Compare a writer's positions with the cache's baselines and announced restores."""
    baselines, pending = marks.read_restores(query)
    replaced_aliases = {mark.alias for mark in pending if _has_been_restored(mark)}
    missing_baselines = []
    is_behind = False
    for position in positions:
        baseline = baselines.get(position.alias)
        if baseline is None:
            missing_baselines.append(position._replace(log_index=0))
        elif baseline.cluster != position.cluster:
            replaced_aliases.add(position.alias)
        elif position.log_index < baseline.log_index:
            is_behind = True
    # The writer has no position in an empty database, or in a shard that it has not used.
    others = baselines.keys() - {position.alias for position in positions}
    replaced_aliases |= _recovered_aliases(baselines, used_databases(others))
    if replaced_aliases:
        # Check the unused shards too. Otherwise, each of them would empty the cache again later.
        replaced_aliases |= _recovered_aliases(baselines, others)
    return RestoreState(replaced_aliases, missing_baselines, is_behind)


def _recovered_aliases(baselines: dict[str, Position], aliases: Iterable[str]) -> set[str]:
    return {alias for alias in aliases if _is_from_other_cluster(baselines[alias])}


def is_obsolete(positions: Iterable[Position], pending: Iterable[Position]) -> bool:
    """Return whether a reader must ignore an entry, given the result of `marks.read()`."""
    return any(map(_is_from_other_cluster, positions)) or any(map(_has_been_restored, pending))


def _has_been_restored(announcement: Position) -> bool:
    if announcement.alias not in replicated_aliases():
        return False
    next_entry = announcement._replace(log_index=announcement.log_index + 1)
    return schema_position(announcement.alias).satisfies(next_entry)


def _is_from_other_cluster(position: Position) -> bool:
    now = time.monotonic()
    cluster, read_at = _clusters.get(position.alias, ("", -math.inf))
    if cluster == position.cluster and now - read_at < REMEMBER_APPLIED_S:
        return False
    if not position.cluster or position.alias not in replicated_aliases():
        return False
    cluster = schema_position(position.alias).cluster
    _clusters[position.alias] = (cluster, now)
    return cluster not in ("", position.cluster)
