"""Context managers and decorators that set the consistency level, as well as `last_write()`.

Setting a level never blocks. Any waiting is done by the database backend just before it takes a
snapshot (see `backends/sqlite3/consistent_reads.py`).
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from asgiref.sync import iscoroutinefunction
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from raftdjango.backends.node_client import consistency_scopes
from raftdjango.backends.node_client.consistency_levels import (
    Level,
    at_least_level,
    bounded_level,
    linearizable_level,
)
from raftdjango.backends.node_client.own_writes import last_write_index
from raftdjango.conf import ENGINE, followed_alias, model_aliases, replicated_aliases

if TYPE_CHECKING:
    from typing import Self

P = ParamSpec("P")
R = TypeVar("R")


class Consistency:
    """A context manager and decorator that sets the consistency level for the code it wraps.

    Instances are returned by `linearizable()`, `bounded()`, `at_least()` and `local()`. Multiple
    threads can use the same instance concurrently.
    """

    def __init__(self, level: Level, using: str | None = None) -> None:
        self.level = level
        self.using = using

    def __enter__(self) -> Self:
        consistency_scopes.enter(self.level, self._resolve_alias(), self)
        return self

    def __exit__(self, *exc: object) -> None:
        consistency_scopes.leave(self)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Wrap a function or coroutine function so that its reads use this consistency level."""
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            name = getattr(function, "__qualname__", function)
            raise TypeError(
                f"A consistency decorator cannot be applied to the generator function {name} "
                "because its body runs after the call returns. Use a 'with' statement inside the "
                "generator, or return a list."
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

    def _resolve_alias(self) -> str | None:
        """Return the database to which the level applies, or None for all databases."""
        aliases = replicated_aliases()
        using = self.using and followed_alias(self.using)
        if using is not None and using not in aliases:
            raise ImproperlyConfigured(
                f"{self.using!r} is not a replicated database. A replicated database must have its "
                f"ENGINE set to {ENGINE!r} in DATABASES. The replicated databases are: "
                f"{', '.join(aliases) or 'none'}."
            )
        if using is not None or not self.level.index:
            return using
        aliases = model_aliases()
        if len(aliases) > 1:
            raise ImproperlyConfigured(
                "A log index is specific to one database, but there are multiple replicated "
                f"databases: {', '.join(aliases)}. Specify the database with "
                f"at_least({self.level.index}, using=...)."
            )
        return next(iter(aliases), None)


@overload
def linearizable(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def linearizable(using: str | None = None, *, timeout_s: float | None = None) -> Consistency: ...
def linearizable(
    using: Callable[..., Any] | str | None = None, *, timeout_s: float | None = None
) -> Any:
    """Ensure that each read sees every write acknowledged on any machine before the read began.

    Use this as a context manager or a decorator.
    """
    if callable(using):
        return Consistency(linearizable_level())(using)
    return Consistency(linearizable_level(timeout_s), using)


def bounded(
    seconds: float, using: str | None = None, *, timeout_s: float | None = None
) -> Consistency:
    """Ensure that reads are at most `seconds` out of date.

    Each read sees every write that was acknowledged at least `seconds` before the read began. Use
    this as a context manager or a decorator.
    """
    return Consistency(bounded_level(seconds, timeout_s), using)


def at_least(
    index: int, using: str | None = None, *, timeout_s: float | None = None
) -> Consistency:
    """Ensure that each read sees all writes up to and including the log index `index`.

    Use this as a context manager or a decorator, typically with an index from `last_write()`.
    """
    return Consistency(at_least_level(index, timeout_s), using)


@overload
def local(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def local(using: str | None = None) -> Consistency: ...
def local(using: Callable[..., Any] | str | None = None) -> Any:
    """Read from the local database without waiting for the cluster. The data may be stale.

    Use this as a context manager or a decorator.
    """
    if callable(using):
        return Consistency(Level())(using)
    return Consistency(Level(), using)


def last_write(using: str | None = None) -> int:
    """Return the log index of the last write made by this thread or task, or 0 if there is none.

    A process on another machine can pass this index to `at_least()` to be sure of seeing the write.

    Writes made by awaited code are included, but writes made by other tasks, such as those created
    by `asyncio.gather()`, are not. Call this function in the task that made the write.
    """
    alias = using and followed_alias(using)
    if alias is None:
        aliases = model_aliases()
        if len(aliases) != 1:
            raise ImproperlyConfigured(
                "A log index is specific to one database. Specify the database with "
                "last_write(using=...)."
            )
        (alias,) = aliases
    if index := last_write_index(alias):
        return index
    # Fall back to the connection's last index, which includes writes that this thread made in
    # other `contextvars` contexts.
    return int(connections[alias].replication.last_index)  # type: ignore[attr-defined]
