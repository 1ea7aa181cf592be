"""Decides whether a write may refill the cache with data that another process has invalidated.

A reader waits briefly for the positions of the writes that it observes. Its data may still be older
than those writes, for one of two reasons:

* The *machine* is behind, so the wait times out. This is rare, but it can last for a long time. It
  only matters to code that reads without waiting for current data, on a replica or in `local()`.
* Only the *caller* is outdated, because its transaction or query began before the write arrived.
  This happens all the time on a healthy, busy site.

A write that follows a miss is usually a refill, but it may also store a one-time code, a counter or
a lock. The less is known about a write, the higher the `Risk` must be before its value is dropped.
A plain `set()` is never dropped if the caller's reads are current. Its value can then only be as
old as it could be with Redis and a single database.

The records follow the caller through context variables, and last until its request or task ends.
"""

from __future__ import annotations

import threading
import time
from contextvars import ContextVar
from enum import IntEnum, auto
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from django.core.signals import request_finished, request_started
from django.db import connections

from raftdjango.backends.node_client.work import wait_again
from raftdjango.backends.sqlite3.read_waits import has_current_reads
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.cache import tables
from raftdjango.cache.dropped_values import Reason, log_dropped_value
from raftdjango.cache.event_loop import call_on_helper_thread, is_helper_thread
from raftdjango.conf import replicated_aliases
from raftdjango.transaction.positions import Position, Receiver, open_transaction

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

CATCH_UP_TIMEOUT_S = 0.25
RECENT_QUERY_S = 1.0
"""A refill is assumed to use the results of queries that ran up to this long before the miss."""
LOOKUPS_MAX = 500
"""Number of earlier lookups that a caller remembers, in addition to those of its latest call."""
LOOKUP_LIFETIME_S = 600.0
OUTDATED_LIFETIME_S = 30.0
"""How long a caller counts as outdated. The limit is for threads that never finish a request."""


class Risk(IntEnum):
    """The evidence that a value for a key was computed from old data, from weakest to strongest."""

    NONE = auto()
    CALLER_OUTDATED = auto()
    """The caller's data may predate a write to some other key, such as a generation number."""
    KEY_INVALIDATED = auto()
    """The caller's data may predate a write to this key."""
    MACHINE_BEHIND = auto()
    """The caller has timed out waiting for the writer of any key, and reads the local data."""


class _Lookup(NamedTuple):
    is_miss: bool
    risk: Risk
    at: float
    lagging_aliases: frozenset[str] = frozenset()
    """The databases in which the machine was behind, at or after the lookup."""


class _Request(threading.local):
    """The request whose synchronous code runs on this thread, under either WSGI or ASGI."""

    lookups: dict[str, _Lookup] | None = None
    """A copy of the risky lookups, because `asyncio.gather()` discards the context of `aget()`."""


# These values are replaced rather than modified, because concurrent tasks may have inherited them.
_lookups: ContextVar[Mapping[str, _Lookup]] = ContextVar("raftdjango_cache_lookups", default={})  # noqa: B039
_unreached: ContextVar[Collection[Position]] = ContextVar("raftdjango_cache_unreached", default=())
_outdated_until: ContextVar[float] = ContextVar("raftdjango_cache_outdated_until", default=0.0)
_request = _Request()
_receiver = Receiver()


def catch_up(positions: Iterable[Position]) -> list[Position]:
    """Wait briefly for the positions, and return any that the caller still cannot see."""
    return _receiver.wait(positions, CATCH_UP_TIMEOUT_S)


def observe(
    values: Mapping[str, bytes | None], positions_by_key: Mapping[str, list[Position]]
) -> None:
    """Wait for the writers of the keys that the caller has read, and record the lookups."""
    unseen, lagging = _wait_for_writers(set(_unreached.get()).union(*positions_by_key.values()))
    forget(values)
    if not unseen and None not in values.values():
        return
    lookups = _recent_lookups()
    for key, value in values.items():
        is_invalidated = not unseen.isdisjoint(positions_by_key.get(key, ()))
        risk = Risk.KEY_INVALIDATED if is_invalidated else Risk.NONE
        if value is None or unseen:
            lookups[key] = _Lookup(value is None, risk, time.monotonic())
    if is_outdated():
        _mark_outdated(lookups, lagging)
    _lookups.set(lookups)


def count_as_miss(key: str) -> None:
    """Record that the caller could not load the value that it has just read."""
    previous = _lookups.get().get(key)
    lookups = dict(_lookups.get()) if previous else _recent_lookups()
    miss = _Lookup(is_miss=True, risk=Risk.NONE, at=time.monotonic())
    lookups[key] = previous._replace(is_miss=True) if previous else miss
    if is_outdated():
        _mark_outdated(lookups, frozenset())
    _lookups.set(lookups)


def _wait_for_writers(positions: set[Position]) -> tuple[set[Position], frozenset[str]]:
    """Return the positions that the caller's data may predate, and the aliases that lag."""
    pending = _receiver.unreached(positions)
    # A view often runs its queries before its template misses a fragment.
    too_late = {position for position in pending if _has_just_queried(position.alias)}
    unreached = catch_up(pending) if pending else []
    known = _unreached.get()
    if unreached or known:
        highest = {position.alias: position for position in sorted(unreached)}
        _unreached.set(tuple(highest.values()))
    if too_late or unreached:
        _outdated_until.set(time.monotonic() + OUTDATED_LIFETIME_S)
    return too_late.union(unreached), _handle_lag(known)


def _handle_lag(known: Collection[Position]) -> frozenset[str]:
    """Return the databases in which the machine is behind. If that is news, wait before queries.

    Otherwise, a request that has already waited would go on to read data that it knows to be old.
    """
    missing = set(filter(_is_machine_behind, _unreached.get()))
    if not missing.issubset(known):
        wait_again()
    return frozenset(position.alias for position in missing)


def _is_machine_behind(position: Position) -> bool:
    """Return whether the machine itself is missing a position that the caller cannot see."""
    transaction = open_transaction(position.alias)
    if transaction is None:
        return True
    if transaction.lock.hold:
        return False  # The lock holder must not wait, and it caught up when it acquired the lock.
    try:
        # Only another connection can see beyond the transaction's snapshot.
        return bool(call_on_helper_thread(lambda: catch_up([position])))
    except RuntimeError:  # No helper is available after the main thread has exited.
        return False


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


def _recent_lookups() -> dict[str, _Lookup]:
    lookups = _lookups.get()
    return dict(islice(lookups.items(), max(0, len(lookups) - LOOKUPS_MAX), None))


def _mark_outdated(lookups: dict[str, _Lookup], lagging_aliases: frozenset[str]) -> None:
    """Mark all lookups, because their values may be nested, like template fragments."""
    for key, lookup in lookups.items():
        if lookup.risk is Risk.NONE or not lagging_aliases <= lookup.lagging_aliases:
            lookups[key] = lookup._replace(
                risk=max(lookup.risk, Risk.CALLER_OUTDATED),
                lagging_aliases=lookup.lagging_aliases | lagging_aliases,
            )
    if _request.lookups is not None:
        _request.lookups.update(lookups)


def is_outdated() -> bool:
    """Return whether the caller's data may predate any cache write that it has observed."""
    return time.monotonic() < _outdated_until.get()


def _find(key: str) -> _Lookup | None:
    lookup = _lookups.get().get(key)
    if lookup is None and _request.lookups:
        lookup = _request.lookups.get(key)
    if lookup is None or time.monotonic() - lookup.at >= LOOKUP_LIFETIME_S:
        return None
    if all(map(has_current_reads, lookup.lagging_aliases)):
        return lookup
    return lookup._replace(risk=Risk.MACHINE_BEHIND)


def risk_of_refill(key: str) -> Risk | None:
    """Return the risk of refilling a key, or None if the caller has not missed the key."""
    lookup = _find(key)
    return lookup.risk if lookup and lookup.is_miss else None


def take_stale_keys(values: Mapping[str, object], *, is_fill: bool) -> list[str]:
    """Return the keys whose values are stale refills. Later writes don't count as refills.

    `is_fill` means that the caller is known to be able to compute the values again.
    """
    stale_keys = [key for key, value in values.items() if _is_stale(key, value, is_fill=is_fill)]
    for key in stale_keys:
        log_stale_value(key, is_fill=is_fill)
    forget(values)
    return stale_keys


def log_stale_value(key: str, *, is_fill: bool) -> None:
    """Log that the value for a key is being dropped. Call this before `forget()`."""
    lookup = _find(key)
    risk = max(lookup.risk if lookup else Risk.NONE, Risk.CALLER_OUTDATED)
    log_dropped_value(Reason[risk.name], is_fill=is_fill)


def _is_stale(key: str, value: object, *, is_fill: bool) -> bool:
    lookup = _find(key)
    if lookup is None or lookup.risk is Risk.NONE:
        return False
    if is_fill:
        # django-cachalot replaces a result that it has found if the table's timestamp is newer.
        # The timestamps themselves are invalidations, which must be stored.
        return lookup.is_miss or not isinstance(value, int | float)
    is_risky = lookup.is_miss and lookup.risk >= Risk.KEY_INVALIDATED
    return is_risky and not has_only_current_reads() and not _is_request_history(value)


def has_only_current_reads() -> bool:
    """Return whether the caller waits for current data before it reads any database."""
    return all(map(has_current_reads, replicated_aliases()))


def _is_request_history(value: object) -> bool:
    """Return whether a value is a list that contains only the current time.

    The rate limits of django-allauth and REST framework record a client's first request this way.
    If that write became a deletion, a machine that is behind would allow unlimited requests.
    """
    if not isinstance(value, list) or len(value) != 1:
        return False
    return isinstance(value[0], float) and abs(tables.now() - value[0]) < LOOKUP_LIFETIME_S


def forget(keys: Collection[str]) -> None:
    """Stop treating the caller's writes to these keys as refills."""
    lookups = _lookups.get()
    if not lookups.keys().isdisjoint(keys):
        _lookups.set({key: lookup for key, lookup in lookups.items() if key not in keys})
    if _request.lookups:
        for key in keys:
            _request.lookups.pop(key, None)


def forget_all(**kwargs: object) -> None:
    """Discard the records of a request or task that has ended."""
    _lookups.set({})
    _unreached.set(())
    _outdated_until.set(0.0)
    _request.lookups = None


def _start_request(**kwargs: object) -> None:
    forget_all()
    _request.lookups = {}


request_started.connect(_start_request)
request_finished.connect(forget_all)
