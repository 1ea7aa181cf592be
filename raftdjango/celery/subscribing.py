"""Maintains the subscriptions of `@on_change` tasks, including during a rolling deployment.

A task is subscribed by `migrate`, and by every active or standby scheduler whose code defines the
task. Tasks are never explicitly unsubscribed, because a process that doesn't define a task may just
be running older code. Instead, a subscription expires if no scheduler renews it for `LEASE_MS`.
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

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.changes import HEADER, declared_listeners, listeners
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import build_message
from raftdjango.celery.shards import HEADER as SHARD_HEADER
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.events.sources import local_database
from raftdjango.formats.entries import EVENTS_FORMAT_VERSION
from raftdjango.formats.system_tables.events import (
    LEASE_MS,
    WATCHERS,
    last_changed,
    read_subscriptions,
)
from raftdjango.shards.current import using_shard

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.celery.changes import Listener

logger = logging.getLogger("raftdjango.celery")

LEASE_DAYS = LEASE_MS // 86_400_000
UNKNOWN_TASK_ERROR = (
    "A worker did not know this task. A scheduler that knows it will send it again."
)
"""Value of `Message.error` for a task that was sent to a worker on which it isn't registered.

Do not reword this text. It is stored in the outbox, and schedulers compare it for equality.
"""
REQUEUE_DELAY_S = 1.0
"""Delay before returning a task to the broker, which may redeliver it to the same worker."""


def subscribe_after_migrate(using: str, **kwargs: Any) -> None:
    """Handle `post_migrate` by subscribing the `@on_change` tasks in each app's `tasks` module."""
    if not hasattr(connections[using], "replication"):
        return
    try:
        autodiscover_modules("tasks")
    except Exception as error:
        logger.warning(
            "A tasks module could not be imported, so some @on_change tasks may not be subscribed "
            "until a scheduler starts: %r",
            error,
        )
    for listener in listeners([using]):
        if listener.source.subscription(listener.name) is None:
            replication_of(connections[using]).proposer.wait_for_format_version(
                EVENTS_FORMAT_VERSION
            )
        _ensure_subscribed(listener, logger.warning)


def _ensure_subscribed(listener: Listener, warn: Callable[[str], object]) -> bool:
    """Create or renew a listener's subscription if necessary.

    Return False if the model's changes can't be recorded or the cluster doesn't support them yet.
    """
    source = listener.source
    name = listener.name
    try:
        source.check()
    except ImproperlyConfigured as error:
        warn(f"The task {name} will not receive changes. {error}")
        return False
    subscription = source.subscription(name)
    if subscription is not None and subscription.covers(source.parents):
        # The last entry of an idle database may be so old that the next entry would end the lease.
        now_ms = replication_of(connections[source.alias]).client.cluster_time_ms()
        if not source.needs_renewal(subscription, now_ms):
            return True
    if source.state().format_version < EVENTS_FORMAT_VERSION:
        warn(
            f"The task {name} will not receive changes until all nodes run this release of "
            "raftdjango."
        )
        return False
    source.subscribe(name)
    if subscription is not None and not subscription.until_ms:
        warn(
            f"The task {name} has missed the changes to {source} since log index "
            f"{subscription.log_index}, because no scheduler renewed its subscription for "
            f"{LEASE_DAYS} days. The task will receive a 'reset' action instead."
        )
    return True


class SubscriptionMaintainer:
    """Performs the periodic subscription maintenance that every scheduler runs."""

    def __init__(self, using: str) -> None:
        """Set up maintenance for the scheduler's database, `using`.

        Other databases are checked only if this process has declared a listener for them.
        """
        self._using = using
        self._logged_warnings: set[str] = set()

    def run(self) -> bool:
        """Renew subscriptions, and retry tasks that workers have returned to the outbox.

        Return whether all tasks are subscribed.
        """
        aliases = {self._using, *(listener.source.alias for listener in declared_listeners)}
        known_listeners = listeners(aliases)
        results = [_ensure_subscribed(listener, self._warn_once) for listener in known_listeners]
        if known_listeners:
            task_names = {listener.name for listener in known_listeners}
            returned = Message.objects.filter(task__in=task_names, error=UNKNOWN_TASK_ERROR)
            if returned.exists():
                returned.update(error="")
        for alias in aliases.intersection(replicated_aliases()):
            self._warn_about_unknown_tasks(alias)
        return all(results)

    def _warn_about_unknown_tasks(self, alias: str) -> None:
        known_readers = {WATCHERS, *(listener.name for listener in listeners([alias]))}
        known_readers.update(get_settings().removed_tasks)
        with local_database(alias) as database:
            for subscription in read_subscriptions(database):
                if (
                    subscription.until_ms
                    and subscription.reader not in known_readers
                    and last_changed(database, subscription.table) >= subscription.log_index
                ):
                    self._warn_once(
                        f"Changes to the table {subscription.table} are waiting for the task "
                        f"{subscription.reader}, which is not registered with this scheduler. The "
                        "changes will be discarded if no scheduler renews the task's subscription "
                        f"for {LEASE_DAYS} days."
                    )

    def _warn_once(self, text: str) -> None:
        if text not in self._logged_warnings:
            self._logged_warnings.add(text)
            logger.warning("%s", text)


@task_unknown.connect
def return_to_outbox(message: Any, name: str, **kwargs: Any) -> None:
    """Return an `@on_change` task to the outbox if it is not registered with this worker.

    This happens when the worker is running older code. Celery would otherwise discard the task.
    """
    if not (message.headers or {}).get(HEADER):
        return
    if getattr(message, "held", None):
        return  # The raftdjango broker dead-letters unregistered tasks itself.
    args, task_kwargs, _ = message.decode()
    route = {key: message.delivery_info.get(key) for key in ("exchange", "routing_key")}
    options = {**route, "task_id": kwargs["id"], "headers": {HEADER: True}}
    task = signature(name, args, task_kwargs, options)
    with using_shard(message.headers.get(SHARD_HEADER)):
        row, _ = build_message(task)
        row.error = UNKNOWN_TASK_ERROR
        try:
            row.save()
        except Error as error:
            logger.warning(
                "The unregistered task %s could not be saved to the outbox and will be returned to "
                "the broker instead: %s",
                name,
                error,
            )
            time.sleep(REQUEUE_DELAY_S)
            task.apply_async()
        finally:
            connections.close_all()
