"""Decides whether a write may refill the cache with data that another process has invalidated.

A reader waits briefly for the positions of the writes that it observes. It is *behind* if that wait
times out, or if its transaction has an older snapshot. The page is then served anyway, but the
values that the reader computes must not be cached. Other writes must still take effect, because
they may be invalidations or counters. A write is a *stale refill* in these cases:

* The caller missed the key while it was behind. It may have fallen behind on another key, such as
  a generation number that is part of this key.
* The caller missed the key and then fell behind, as happens with nested template fragments.
* The caller fetched the key in one `get_many()` with another key on which it fell behind, and now
  stores a compound value. This is how django-cachalot replaces a result whose timestamp is older
  than the timestamp of its table. A number or a string cannot contain such a timestamp.

The records follow the caller through a context variable, and last until its request ends.
"""

from __future__ import annotations

import time
from contextvars import ContextVar
from enum import Enum, auto
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from django.core.signals import request_finished, request_started
from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.cache import tables
from raftdjango.cache.event_loop import is_helper_thread
from raftdjango.transaction.positions import Position, Receiver

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

CATCH_UP_TIMEOUT_S = 0.25
RECENT_QUERY_S = 1.0
"""A refill is assumed to use the results of queries that ran up to this long before the miss."""
LOOKUPS_MAX = 500
"""Number of earlier lookups that a caller remembers, in addition to those of its latest call."""
LOOKUP_LIFETIME_S = 600.0
SHARED_MISS_LIFETIME_S = 10.0


class Outcome(Enum):
    """What a lookup implies for the next write of the same key."""

    MISS = auto()
    STALE_MISS = auto()
    STALE_HIT = auto()


class _Lookup(NamedTuple):
    outcome: Outcome
    at: float


# These values are replaced rather than modified, because concurrent tasks may have inherited them.
_lookups: ContextVar[Mapping[str, _Lookup]] = ContextVar("raftdjango_cache_lookups", default={})  # noqa: B039
_unreached: ContextVar[Collection[Position]] = ContextVar("raftdjango_cache_unreached", default=())
_shared_misses: dict[str, _Lookup] = {}
"""The latest stale misses of all callers, in case a refill runs in another context than its miss.

For example, `asyncio.gather()` discards the context of each `aget()` call.
"""
_receiver = Receiver()


def catch_up(positions: Iterable[Position]) -> list[Position]:
    """Wait briefly for the positions, and return any that the caller still cannot see."""
    return _receiver.wait(positions, CATCH_UP_TIMEOUT_S)


def observe(
    values: Mapping[str, bytes | None], positions_by_key: Mapping[str, list[Position]]
) -> None:
    """Wait for the writers of the keys that the caller has read, and record the lookups."""
    lagging = _wait_for_writers(set(_unreached.get()).union(*positions_by_key.values()))
    if not lagging and None not in values.values() and _lookups.get().keys().isdisjoint(values):
        return
    now = time.monotonic()
    lookups = _earlier_lookups(excluded_keys=values)
    lookups.update({key: _Lookup(Outcome.MISS, now) for key in values if values[key] is None})
    if lagging:
        _mark_misses_as_stale(lookups)
        for key in _companion_keys(positions_by_key, lagging):
            lookups.setdefault(key, _Lookup(Outcome.STALE_HIT, now))
    _lookups.set(lookups)


def _wait_for_writers(positions: set[Position]) -> set[Position]:
    """Return the positions that the caller's data may predate, even after waiting for them."""
    pending = _receiver.unreached(positions)
    # A view often runs its queries before its template misses a fragment.
    too_late = {position for position in pending if _has_just_queried(position.alias)}
    unreached = catch_up(pending) if pending else []
    if unreached or _unreached.get():
        highest = {position.alias: position for position in sorted(unreached)}
        _unreached.set(tuple(highest.values()))
    return too_late.union(unreached)


def _has_just_queried(alias: str) -> bool:
    if is_helper_thread():
        return True  # An async view runs its queries on a connection that this thread cannot see.
    connection = connections[alias]
    if connection.connection is None:
        return False
    transaction = replication_of(connection).transaction
    if transaction.is_open:
        return transaction.state.history.count > 0
    return transaction.idle_s < RECENT_QUERY_S


def _earlier_lookups(excluded_keys: Iterable[str]) -> dict[str, _Lookup]:
    lookups = dict(_lookups.get())
    for key in excluded_keys:
        lookups.pop(key, None)
    for key in list(islice(lookups, max(0, len(lookups) - LOOKUPS_MAX))):
        del lookups[key]
    return lookups


def _companion_keys(
    positions_by_key: Mapping[str, list[Position]], lagging: set[Position]
) -> set[str]:
    """Return the keys that were fetched together with a different key whose writer is ahead."""
    keys = set(positions_by_key)
    lagging_keys = {key for key in keys if not lagging.isdisjoint(positions_by_key[key])}
    if not lagging_keys:
        return set()
    return keys - lagging_keys if len(lagging_keys) == 1 else keys


def _mark_misses_as_stale(lookups: dict[str, _Lookup]) -> None:
    now = time.monotonic()
    for key, lookup in _shared_misses.copy().items():
        if now - lookup.at < SHARED_MISS_LIFETIME_S:
            break
        _shared_misses.pop(key, None)
    for key, lookup in lookups.items():
        if lookup.outcome is Outcome.MISS:
            lookups[key] = lookup._replace(outcome=Outcome.STALE_MISS)
            _shared_misses.pop(key, None)  # Keep the oldest misses first.
            _shared_misses[key] = lookups[key]


def outcome_of(key: str) -> Outcome | None:
    """Return the outcome of the lookup that a write of this key would answer, if there is one."""
    lookup = _lookups.get().get(key)
    lifetime_s = LOOKUP_LIFETIME_S
    if lookup is None:
        lookup = _shared_misses.get(key)
        lifetime_s = SHARED_MISS_LIFETIME_S
    return lookup.outcome if lookup and time.monotonic() - lookup.at < lifetime_s else None


def take_stale_keys(values: Mapping[str, object]) -> list[str]:
    """Return the keys whose values are stale refills. Later writes don't count as refills."""
    stale_keys = [key for key, value in values.items() if _is_stale(key, value)]
    _forget(values)
    return stale_keys


def _is_stale(key: str, value: object) -> bool:
    outcome = outcome_of(key)
    if outcome is Outcome.STALE_HIT:
        return not isinstance(value, int | float | str | bytes)
    return outcome is Outcome.STALE_MISS and not _is_request_history(value)


def _is_request_history(value: object) -> bool:
    """Return whether a value is a list that contains only the current time.

    The rate limits of django-allauth and REST framework record a client's first request this way.
    If that write became a deletion, a machine that is behind would allow unlimited requests.
    """
    if not isinstance(value, list) or len(value) != 1:
        return False
    return isinstance(value[0], float) and abs(tables.now() - value[0]) < LOOKUP_LIFETIME_S


def _forget(keys: Collection[str]) -> None:
    lookups = _lookups.get()
    if lookups.keys().isdisjoint(keys):
        return
    remaining = dict(lookups)
    for key in keys:
        if remaining.pop(key, None) is _shared_misses.get(key):
            _shared_misses.pop(key, None)
    _lookups.set(remaining)


def _forget_request(**kwargs: object) -> None:
    _forget(_lookups.get())
    _unreached.set(())


request_started.connect(_forget_request)
request_finished.connect(_forget_request)
