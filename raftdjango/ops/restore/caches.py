"""Empties the caches after a restore. `cache/restores.py` covers an interrupted command.

A cache that cannot be written never prevents a restore, because the site's data matters more.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from django.db import Error, connections

from raftdjango.cache.database import CacheDatabase
from raftdjango.cache.options import parse_options
from raftdjango.consistency import linearizable
from raftdjango.formats.system_tables.cache import existing_cache_tables
from raftdjango.ops.site_databases import cache_aliases

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


class CacheListener(Protocol):
    """Learns which caches have been emptied."""

    def cache_cleared(self, alias: str) -> None:
        """Report that the cached values in a database have been deleted."""

    def cache_not_cleared(self, alias: str, error: Exception) -> None:
        """Report that the cached values in a database could not be deleted."""


def announce_restore(alias: str) -> None:
    """Make the caches in other databases obsolete as soon as this database is replaced."""
    for cache_alias in cache_aliases():
        with suppress(Error):  # `empty_caches()` tries again, and reports a failure.
            if cache_alias != alias and _has_been_used(cache_alias):
                _open(cache_alias).announce_restore(alias)


def empty_caches(restored_aliases: Sequence[str], listener: CacheListener) -> None:
    """Empty the caches after these databases have been replaced."""
    for alias in cache_aliases():
        if set(restored_aliases) - {alias}:
            _clear(alias, lambda cache: cache.finish_restore(restored_aliases), listener)


def is_cache_in_use() -> bool:
    """Return whether `discard_cached_values()` may have anything to delete."""
    try:
        return any(map(_has_been_used, cache_aliases()))
    except Error:
        return True


def discard_cached_values(listener: CacheListener) -> None:
    """Empty the caches, apart from sessions and locks, after some rows have been restored."""
    for alias in cache_aliases():
        _clear(alias, CacheDatabase.discard_values, listener)


def _clear(alias: str, clear: Callable[[CacheDatabase], None], listener: CacheListener) -> None:
    try:
        if _has_been_used(alias):
            clear(_open(alias))
            listener.cache_cleared(alias)
    except Error as error:
        listener.cache_not_cleared(alias, error)


def _has_been_used(alias: str) -> bool:
    connection = connections[alias]
    with linearizable(alias), connection.wrap_database_errors:
        # `table_names()` waits for the consistency level, whereas the raw connection does not.
        connection.introspection.table_names()
        return bool(existing_cache_tables(connection.connection))


def _open(alias: str) -> CacheDatabase:
    return CacheDatabase(alias, parse_options({}))
