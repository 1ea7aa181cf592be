"""Makes Celery's `delay_on_commit()` and `apply_async_on_commit()` aware of shards.

Celery's implementations wait only for the `default` database, so inside a transaction on a shard
they would send the task immediately. They would also run the task in the shard that is current at
commit time, rather than at the time of the call. A signal receiver can't distinguish these calls
from `delay()`, so `patches.py` replaces both methods in projects that use shards.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, connections, transaction

from raftdjango.conf import is_shard
from raftdjango.shards import current

if TYPE_CHECKING:
    from collections.abc import Callable, Collection


def open_transactions() -> list[str]:
    """Return the aliases that are in an `atomic()` block, ignoring blocks opened by `TestCase`."""
    return [
        connection.alias
        for connection in connections.all(initialized_only=True)
        if any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    ]


def delay_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> None:
    """Call `task.delay()` after all open transactions on `default` and the shards commit."""
    _on_commit(partial(task.delay, *args, **kwargs))


def apply_async_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> None:
    """Call `task.apply_async()` after all open transactions on `default` and the shards commit."""
    _on_commit(partial(task.apply_async, *args, **kwargs))


def _on_commit(send: Callable[[], object]) -> None:
    aliases = [
        alias for alias in open_transactions() if alias == DEFAULT_DB_ALIAS or is_shard(alias)
    ]
    after_commits(send, aliases or [DEFAULT_DB_ALIAS])


def after_commits(send: Callable[[], object], aliases: Collection[str]) -> None:
    """Call `send` after the transactions on all the given databases have committed.

    `send` runs in the shard that is current when this function is called.
    """
    shard = current.current_shard_or_none()
    uncommitted = set(aliases)

    def mark_committed(alias: str) -> None:
        uncommitted.discard(alias)
        if not uncommitted:
            with current.using_shard(shard):
                send()

    for alias in aliases:
        transaction.on_commit(partial(mark_committed, alias), using=alias)
