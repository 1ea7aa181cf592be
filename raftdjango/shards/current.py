"""Tracks the current shard.

A context variable holds it, so it follows the code into the threads and tasks of asgiref and
asyncio. A generator has no context of its own, so a block that yields stays open for its caller.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import is_shard

if TYPE_CHECKING:
    from collections.abc import Iterator


class _Choice(NamedTuple):
    owner: object
    alias: str | None


_entered: ContextVar[tuple[_Choice, ...]] = ContextVar("raftdjango_shards", default=())
"""Who has chosen which shard, the innermost last."""


class NoShardChosen(RuntimeError):
    """Code needs the current shard, and there is none."""


def chosen() -> str | None:
    """Return the alias of the current shard, or None."""
    entered = _entered.get()
    return entered[-1].alias if entered else None


def current_shard() -> str:
    """Return the alias of the current shard, or raise `NoShardChosen`."""
    return required("current_shard() was called")


def required(reason: str) -> str:
    """Return the alias of the current shard. `why` begins the error if there is none."""
    if (alias := chosen()) is None:
        raise NoShardChosen(
            f"{reason}, but no shard is chosen. Put the code inside `with shard(key):`, have a "
            "ShardMiddleware choose one for the request, or name one with .using(alias)."
        )
    return known(alias)


def known(alias: str) -> str:
    """Return a shard's alias, which another machine may have chosen, if this one has that shard."""
    if not is_shard(alias):
        raise ImproperlyConfigured(
            f"The data is in the shard {alias!r}, which this process's DATABASES lacks. Give "
            "shard_databases() the same count as on the other machines, and restart the raftnode "
            "and this process. The count can only grow."
        )
    return alias


def enter(alias: str | None, owner: object) -> None:
    """Make a shard, or none, the current one until `leave(owner)`."""
    _entered.set((*_entered.get(), _Choice(owner, alias)))


def leave(owner: object) -> None:
    """Take back this owner's innermost choice. A generator's need not be the innermost of all."""
    entered = _entered.get()
    if places := [n for n, each in enumerate(entered) if each.owner is owner]:
        _entered.set(entered[: places[-1]] + entered[places[-1] + 1 :])


@contextmanager
def inside(alias: str | None) -> Iterator[None]:
    """Make a shard, or none, the current one for a block."""
    enter(alias, owner := object())
    try:
        yield
    finally:
        leave(owner)
