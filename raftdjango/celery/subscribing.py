"""Keeps the tasks of `@on_change` subscribed, also while only some processes have their code.

`migrate` subscribes them, and so does each scheduler that knows them, whether it is active or not.
Nothing unsubscribes a task, since a process that lacks it may only be older: its subscription ends
when no scheduler has renewed it for `LEASE_MS`.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any

from celery import signature
from celery.signals import task_unknown
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections
from django.utils.module_loading import autodiscover_modules

from raftdjango.celery.changes import HEADER, declared, listeners
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import build_message
from raftdjango.celery.shards import HEADER as SHARD_HEADER
from raftdjango.conf import replicated_aliases
from raftdjango.entries import EVENTS_FORMAT_VERSION
from raftdjango.events.sources import local_database
from raftdjango.shards.current import inside
from raftdjango.system_tables.events import LEASE_MS, WATCHERS, last_changed, read_subscriptions

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.celery.changes import Listener

logger = logging.getLogger("raftdjango.celery")

LEASE_DAYS = LEASE_MS // 86_400_000
UNKNOWN = "A worker did not know this task. A scheduler that knows it will send it again."
RETURN_PAUSE_S = 1.0
"""A task that goes back to the broker may come to the same worker again, so it waits this long."""


def subscribe_after_migrate(using: str, **kwargs: Any) -> None:
    """Subscribe the tasks of the apps' `tasks` modules. This receives `post_migrate`."""
    if not hasattr(connections[using], "replication"):
        return
    try:
        autodiscover_modules("tasks")
    except Exception as error:
        logger.warning("Tasks cannot be imported, so @on_change waits for a scheduler: %r", error)
    for listener in listeners([using]):
        if listener.source.subscription(listener.name) is None:
            connections[using].replication.proposer.await_level(EVENTS_FORMAT_VERSION)  # type: ignore[attr-defined]
        _keep_subscribed(listener, logger.warning)


def _keep_subscribed(listener: Listener, warn: Callable[[str], object]) -> bool:
    """Begin or renew a subscription if that is due. Return False if the cluster is not ready."""
    source, name = listener.source, listener.name
    try:
        source.check()
    except ImproperlyConfigured as error:
        warn(f"The task {name} gets no changes. {error}")
        return False
    found = source.subscription(name)
    if found is not None and found.covers(source.parents) and not source.is_due(found):
        return True
    if source.state().format_version < EVENTS_FORMAT_VERSION:
        warn(f"The task {name} gets no changes until all nodes run this release of raftdjango.")
        return False
    source.subscribe(name)
    if found is not None and not found.until_ms:
        warn(
            f"The task {name} has missed the changes of {source} from entry {found.log_index} on, "
            f"since no scheduler knew it for {LEASE_DAYS} days. It gets a reset in their place."
        )
    return True


class Upkeep:
    """What each scheduler does for subscriptions now and then."""

    def __init__(self, using: str) -> None:
        """`using` is the scheduler's database. Of the others, only those of known tasks are read."""
        self._using = using
        self._said: set[str] = set()

    def run(self) -> bool:
        """Renew subscriptions and retry returned tasks. Return whether all tasks are subscribed."""
        aliases = {self._using, *(each.source.alias for each in declared)}
        known = listeners(aliases)
        are_subscribed = [_keep_subscribed(each, self._warn) for each in known]
        if known:
            returned = Message.objects.filter(task__in={each.name for each in known}, error=UNKNOWN)
            if returned.exists():
                returned.update(error="")
        for alias in aliases.intersection(replicated_aliases()):
            self._warn_of_unknown_tasks(alias)
        return all(are_subscribed)

    def _warn_of_unknown_tasks(self, alias: str) -> None:
        known = {WATCHERS, *(each.name for each in listeners([alias]))}
        with local_database(alias) as database:
            for each in read_subscriptions(database):
                if (
                    each.until_ms
                    and each.reader not in known
                    and last_changed(database, each.table) >= each.log_index
                ):
                    self._warn(
                        f"Changes of the table {each.table} wait for the task {each.reader}, which "
                        f"this scheduler does not know. They are dropped once no scheduler has "
                        f"known it for {LEASE_DAYS} days."
                    )

    def _warn(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            logger.warning("%s", text)


@task_unknown.connect
def return_to_outbox(message: Any, name: str, **kwargs: Any) -> None:
    """Keep the task of a change that has reached a worker with older code. Celery drops it."""
    if not (message.headers or {}).get(HEADER) or getattr(message, "held", None):
        return  # Our own broker dead-letters the task.
    args, arguments, _ = message.decode()
    route = {key: message.delivery_info.get(key) for key in ("exchange", "routing_key")}
    options = {**route, "task_id": kwargs["id"], "headers": {HEADER: True}}
    task = signature(name, args, arguments, options)
    with inside(message.headers.get(SHARD_HEADER)):
        row, _ = build_message(task)
        row.error = UNKNOWN
        try:
            row.save()
        except Error as error:
            logger.warning("The task %s goes back to the broker, not the outbox: %s", name, error)
            time.sleep(RETURN_PAUSE_S)
            task.apply_async()
        finally:
            connections.close_all()
