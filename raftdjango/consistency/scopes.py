"""Where a level is in force: blocks and functions, nested, for one database or all.

Kept in a context variable, so that it holds in the threads and tasks that asgiref and asyncio carry
on in.  Nothing here reads or waits: connections ask `in_force` before they take a view.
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
from raftdjango.client.consistency_scopes import in_force  # noqa: F401
from raftdjango.client.own_writes import last_noted
from raftdjango.conf import ENGINE, replicated_aliases

if TYPE_CHECKING:
    from typing import Self

P = ParamSpec("P")
R = TypeVar("R")


class Consistency:
    """What `linearizable()`, `bounded()`, `at_least()` and `local()` return: a context manager and a decorator.

    Several threads may enter one at once, since it has no state but its level.
    """

    def __init__(self, level: Level, using: str | None = None) -> None:
        self.level = level
        self.using = using

    def __enter__(self) -> Self:
        """From here on, in this block."""
        self._check()
        consistency_scopes.enter(self.level, self.using, self)
        return self

    def __exit__(self, *exc: object) -> None:
        """This block's level is in force no more."""
        consistency_scopes.leave(self)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Have a function, or coroutine function, run in such a block."""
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
    """Each read shows all that was acknowledged, by whatever node, before it began."""
    if callable(using):
        return Consistency(linearizable_level())(using)
    return Consistency(linearizable_level(timeout_s), using)


def bounded(
    seconds: float, using: str | None = None, *, timeout_s: float | None = None
) -> Consistency:
    """Each read shows all that was acknowledged so many seconds before it began, or earlier."""
    return Consistency(bounded_level(seconds, timeout_s), using)


def at_least(
    index: int, using: str | None = None, *, timeout_s: float | None = None
) -> Consistency:
    """Each read shows the database as of this log index, or later; see `last_write()`."""
    return Consistency(at_least_level(index, timeout_s), using)


@overload
def local(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def local(using: str | None = None) -> Consistency: ...
def local(using: Callable[..., Any] | str | None = None) -> Any:
    """Reads show what this machine has, without waiting for the cluster."""
    if callable(using):
        return Consistency(Level())(using)
    return Consistency(Level(), using)


def last_write(using: str | None = None) -> int:
    """Log index of the last write of this thread or task, and what it awaited; 0 if there was none.

    Hand it to the process that is to see that write on another machine: `with at_least(index): ...`.  What another
    task wrote (of `asyncio.gather()`, say) is known to that task: take it there.
    """
    alias = using
    if alias is None:
        aliases = replicated_aliases()
        if len(aliases) != 1:
            raise ImproperlyConfigured(
                "A log index belongs to one database. Say which: last_write(using=...)."
            )
        (alias,) = aliases
    # The connection is asked where this thread's writes were made in other contexts.
    return last_noted(alias) or int(connections[alias].replication.last_index)  # type: ignore[attr-defined]
