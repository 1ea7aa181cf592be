"""Makes Celery's `delay_on_commit()` and `apply_async_on_commit()` aware of shards.

Celery's own wait only for `default`, so in a shard's transaction they would send the task at once.
They would also send it in the shard that is current at the commit. No signal tells these calls from
`delay()`, so `patches.py` replaces the two methods in a project with shards.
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
    """Return the databases that are inside `atomic()`, other than that of a `TestCase`."""
    return [
        each.alias
        for each in connections.all(initialized_only=True)
        if any(not getattr(block, "_from_testcase", False) for block in each.atomic_blocks)
    ]


def delay_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> None:
    """Call `task.delay()` once `default` and the shards have committed."""
    _on_commit(partial(task.delay, *args, **kwargs))


def apply_async_on_commit(task: Any, /, *args: Any, **kwargs: Any) -> None:
    """Call `task.apply_async()` once `default` and the shards have committed."""
    _on_commit(partial(task.apply_async, *args, **kwargs))


def _on_commit(send: Callable[[], object]) -> None:
    """Send once `default` and the shards have committed."""
    waiting = [each for each in open_transactions() if each == DEFAULT_DB_ALIAS or is_shard(each)]
    after_commits(send, waiting or [DEFAULT_DB_ALIAS])


def after_commits(send: Callable[[], object], aliases: Collection[str]) -> None:
    """Send in the present shard, once all these databases have committed."""
    shard, waiting = current.chosen(), set(aliases)

    def committed(alias: str) -> None:
        waiting.discard(alias)
        if not waiting:
            with current.inside(shard):
                send()

    for alias in aliases:
        transaction.on_commit(partial(committed, alias), using=alias)
