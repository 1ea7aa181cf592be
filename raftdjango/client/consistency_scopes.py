"""Tracks which consistency level is in force for each database.

A context variable holds the scopes, so they follow the code into the threads and tasks of asgiref
and asyncio. Connections ask `in_force` before they take a snapshot.
"""

from __future__ import annotations

import functools
import time
from contextvars import ContextVar

from django.core.exceptions import ImproperlyConfigured

from raftdjango.client.consistency_levels import Level, parse_level
from raftdjango.conf import get_settings


class Scope:
    """One level that is in force, with the time when it was entered and the scope around it."""

    __slots__ = ("alias", "entered_at", "level", "outer", "owner")

    def __init__(
        self,
        level: Level,
        alias: str | None,
        entered_at: float,
        outer: Scope | None = None,
        owner: object = None,
    ) -> None:
        self.owner = owner
        self.level = level
        self.alias = alias
        """The database to which the level applies. None stands for every replicated database."""
        self.entered_at = entered_at
        self.outer = outer


_innermost: ContextVar[Scope | None] = ContextVar("raftdjango_consistency", default=None)


def in_force(alias: str) -> Scope | None:
    """Return the scope that applies to reads of a database, or None if any snapshot will do."""
    scope = _innermost.get()
    while scope is not None and scope.alias is not None and scope.alias != alias:
        scope = scope.outer
    if scope is None:
        scope = _default(get_settings().default_consistency)
    return None if scope.level.is_local else scope


@functools.lru_cache(maxsize=16)
def _default(text: str) -> Scope:
    try:
        level = parse_level(text)
    except ValueError as error:
        raise ImproperlyConfigured(f"RAFTDJANGO['DEFAULT_CONSISTENCY']: {error}") from error
    return Scope(level, None, float("-inf"))


def enter(level: Level, alias: str | None, owner: object) -> None:
    """Put a level in force for one database, or with None for all, until `leave(owner)`."""
    _innermost.set(Scope(level, alias, time.monotonic(), _innermost.get(), owner))


def leave(owner: object) -> None:
    """End the innermost scope that this owner has entered."""
    _innermost.set(_without(_innermost.get(), owner))


def _without(scope: Scope | None, owner: object) -> Scope | None:
    """Return the chain of scopes without the innermost one of this owner.

    That need not be the innermost of all, since a generator may leave its scope inside another.
    """
    if scope is None or scope.owner is owner:
        return scope.outer if scope is not None else None
    return Scope(
        scope.level, scope.alias, scope.entered_at, _without(scope.outer, owner), scope.owner
    )
