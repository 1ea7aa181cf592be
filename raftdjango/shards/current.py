"""Track the current shard.

The current shard is stored in a context variable, so it propagates to asyncio tasks and to
asgiref's threads. Generators do not have their own context, so if a generator yields inside a
`with shard(...)` block, that shard remains current in the calling code.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import is_shard

if TYPE_CHECKING:
    from collections.abc import Iterator


class _Selection(NamedTuple):
    owner: object
    alias: str | None


_selections: ContextVar[tuple[_Selection, ...]] = ContextVar("raftdjango_shards", default=())
"""Stack of active shard selections. The last item determines the current shard."""


class NoShardChosen(RuntimeError):
    """Raised when an operation requires a current shard but no shard is selected."""


def current_shard_or_none() -> str | None:
    """Return the alias of the current shard, or None if no shard is selected."""
    selections = _selections.get()
    return selections[-1].alias if selections else None


def current_shard() -> str:
    """Return the alias of the current shard. Raise `NoShardChosen` if there is none."""
    return require_shard("current_shard()")


def require_shard(required_by: str) -> str:
    """Return the alias of the current shard. Raise `NoShardChosen` if there is none.

    `required_by` is the name of the function or model that the error message refers to.
    """
    alias = current_shard_or_none()
    if alias is None:
        raise NoShardChosen(
            f"{required_by} requires a shard, but no shard is chosen. Wrap the code in "
            "`with shard(key):`, use a ShardMiddleware to choose a shard for each request, or "
            "specify the shard with .using(alias)."
        )
    return ensure_configured(alias)


def ensure_configured(alias: str) -> str:
    """Return `alias`, or raise `ImproperlyConfigured` if it is not a shard in `DATABASES`.

    The alias may have been assigned by another machine that is configured with more shards.
    """
    if not is_shard(alias):
        raise ImproperlyConfigured(
            f"The data is in shard {alias!r}, which is missing from this process's DATABASES "
            "setting. Pass the same count to shard_databases() as on the other machines, then "
            "restart the raftnode and this process. The number of shards can never be reduced."
        )
    return alias


def enter(alias: str | None, owner: object) -> None:
    """Set the current shard until `leave(owner)` is called. Pass None to select no shard."""
    _selections.set((*_selections.get(), _Selection(owner, alias)))


def leave(owner: object) -> None:
    """Remove the most recent shard selection made by `owner`.

    The selection is not necessarily at the top of the stack, because a generator can exit its
    `with` block after the calling code has entered another block.
    """
    selections = _selections.get()
    indexes = [index for index, selection in enumerate(selections) if selection.owner is owner]
    if indexes:
        last_index = indexes[-1]
        _selections.set(selections[:last_index] + selections[last_index + 1 :])


@contextmanager
def using_shard(alias: str | None) -> Iterator[None]:
    """Set the current shard for the duration of a `with` block. Pass None to select no shard."""
    owner = object()
    enter(alias, owner)
    try:
        yield
    finally:
        leave(owner)
