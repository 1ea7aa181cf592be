"""Tracks the active consistency level of each database.

The scopes are stored in a context variable, so they propagate to asyncio tasks and asgiref threads.
Connections call `active_scope` before they take a snapshot.
"""

from __future__ import annotations

import functools
import time
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured

from raftdjango.backends.node_client.consistency_levels import Level, parse_level
from raftdjango.conf import get_settings

if TYPE_CHECKING:
    from collections.abc import Iterator


class Scope:
    """An active consistency level, together with its activation time and the enclosing scope."""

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
        """The database to which the level applies, or None for all replicated databases."""
        self.entered_at = entered_at
        self.outer = outer


_innermost_scope: ContextVar[Scope | None] = ContextVar("raftdjango_consistency", default=None)
_is_unchecked = ContextVar("raftdjango_is_unchecked", default=False)


@contextmanager
def unchecked() -> Iterator[None]:
    """Let a block or a function of raftdjango's own read without proof that the data is current.

    Unlike `local()`, this leaves any consistency level in force.
    """
    token = _is_unchecked.set(True)
    try:
        yield
    finally:
        _is_unchecked.reset(token)


def is_unchecked() -> bool:
    """Return whether the caller is inside an `unchecked()` block."""
    return _is_unchecked.get()


def active_scope(alias: str) -> Scope | None:
    """Return the scope that applies to reads of a database, or None for local reads."""
    scope = _explicit_scope(alias) or _default_scope(get_settings().default_consistency)
    return None if scope.level.is_local else scope


def has_explicit_level(alias: str) -> bool:
    """Return whether the running code has chosen a level for a database, even if it is local."""
    return _explicit_scope(alias) is not None


def is_explicitly_local(alias: str) -> bool:
    """Return whether the running code has chosen `local()` for a database."""
    scope = _explicit_scope(alias)
    return scope is not None and scope.level.is_local


def _explicit_scope(alias: str) -> Scope | None:
    scope = _innermost_scope.get()
    while scope is not None and scope.alias is not None and scope.alias != alias:
        scope = scope.outer
    return scope


@functools.lru_cache(maxsize=16)
def _default_scope(text: str) -> Scope:
    try:
        level = parse_level(text)
    except ValueError as error:
        raise ImproperlyConfigured(
            f"RAFTDJANGO['DEFAULT_CONSISTENCY'] is invalid: {error}"
        ) from error
    return Scope(level, alias=None, entered_at=float("-inf"))


def enter(level: Level, alias: str | None, owner: object) -> None:
    """Activate a level until `leave(owner)` is called. An alias of None means all databases."""
    _innermost_scope.set(Scope(level, alias, time.monotonic(), _innermost_scope.get(), owner))


def leave(owner: object) -> None:
    """Exit the innermost scope that `owner` has entered."""
    _innermost_scope.set(_remove_scope(_innermost_scope.get(), owner))


def _remove_scope(scope: Scope | None, owner: object) -> Scope | None:
    """Return the chain of scopes with the innermost scope of `owner` removed.

    The removed scope may be in the middle of the chain, because a generator can exit its scope
    while another scope is active.
    """
    if scope is None:
        return None
    if scope.owner is owner:
        return scope.outer
    return Scope(
        scope.level, scope.alias, scope.entered_at, _remove_scope(scope.outer, owner), scope.owner
    )
