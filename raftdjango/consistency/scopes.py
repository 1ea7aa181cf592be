"""The context managers and decorators that put a consistency level in force, and `last_write()`.

Nothing here waits. The backend does, before it takes a snapshot (`backends/sqlite3/consistent_reads.py`).
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from asgiref.sync import iscoroutinefunction
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from raftdjango.client import consistency_scopes
from raftdjango.client.consistency_levels import (
    Level,
    at_least_level,
    bounded_level,
    linearizable_level,
)
from raftdjango.client.consistency_scopes import active_scope  # noqa: F401
from raftdjango.client.own_writes import last_write_index
from raftdjango.conf import ENGINE, replicated_aliases

if TYPE_CHECKING:
    from typing import Self

P = ParamSpec("P")
R = TypeVar("R")


class Consistency:
    """A context manager and decorator that puts one consistency level in force.

    `linearizable()`, `bounded()`, `at_least()` and `local()` return one. Several threads may be
    inside the same object at once.
    """

    def __init__(self, level: Level, using: str | None = None) -> None:
        self.level = level
        self.using = using

    def __enter__(self) -> Self:
        self._check()
        consistency_scopes.enter(self.level, self.using, self)
        return self

    def __exit__(self, *exc: object) -> None:
        consistency_scopes.leave(self)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Wrap a function or coroutine function so that it runs under this level."""
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            name = getattr(function, "__qualname__", function)
            raise TypeError(
                f"{name} is a generator: its body would run after the block. Use with inside of it, "
                "or return a list."
            )
        if iscoroutinefunction(function):

            @functools.wraps(function)
            async def run_async(*args: P.args, **kwargs: P.kwargs) -> Any:
                with self:
                    return await function(*args, **kwargs)

            return run_async  # type: ignore[return-value]

        @functools.wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> R:
            with self:
                return function(*args, **kwargs)

        return run

    def _check(self) -> None:
        aliases = replicated_aliases()
        if self.using is not None and self.using not in aliases:
            raise ImproperlyConfigured(
                f"{self.using!r} is not a replicated database. Those are the aliases in DATABASES "
                f"whose ENGINE is {ENGINE!r}: {', '.join(aliases) or 'none'}."
            )
        if self.level.index and self.using is None and len(aliases) > 1:
            raise ImproperlyConfigured(
                "A log index belongs to one database, and there are several: "
                f"{', '.join(aliases)}. Say which: at_least({self.level.index}, using=...)."
            )


@overload
def linearizable(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def linearizable(using: str | None = None, *, timeout_s: float | None = None) -> Consistency: ...
def linearizable(
    using: Callable[..., Any] | str | None = None, *, timeout_s: float | None = None
) -> Any:
    """Have each read show every write that any machine acknowledged before the read began."""
    if callable(using):
        return Consistency(linearizable_level())(using)
    return Consistency(linearizable_level(timeout_s), using)


def bounded(
    seconds: float, using: str | None = None, *, timeout_s: float | None = None
) -> Consistency:
    """Have each read show every write that was acknowledged at least `seconds` before it began."""
    return Consistency(bounded_level(seconds, timeout_s), using)


def at_least(
    index: int, using: str | None = None, *, timeout_s: float | None = None
) -> Consistency:
    """Have each read show the log at least up to `index`, as `last_write()` has returned it."""
    return Consistency(at_least_level(index, timeout_s), using)


@overload
def local(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def local(using: str | None = None) -> Consistency: ...
def local(using: Callable[..., Any] | str | None = None) -> Any:
    """Have reads show what this machine has applied, without waiting for the cluster."""
    if callable(using):
        return Consistency(Level())(using)
    return Consistency(Level(), using)


def last_write(using: str | None = None) -> int:
    """Return the log index of the last write of this thread or task, or 0 if it has made none.

    A process on another machine sees that write inside `at_least(index)`. Writes of awaited code
    count, but those of other tasks, such as in `asyncio.gather()`, do not: call this in that task.
    """
    alias = using
    if alias is None:
        aliases = replicated_aliases()
        if len(aliases) != 1:
            raise ImproperlyConfigured(
                "A log index belongs to one database. Say which: last_write(using=...)."
            )
        (alias,) = aliases
    # The connection knows writes that this thread has made in other contexts.
    return last_write_index(alias) or int(connections[alias].replication.last_index)  # type: ignore[attr-defined]
