"""Find the changes that no scheduler sends to their `@on_change` task, as after a rename.

Only the subscriptions are read, and not the project's code, because a task can be defined in a
module that only Celery imports. A scheduler renews a subscription whenever it sends changes.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from django.apps import apps
from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import get_settings
from raftdjango.events.sources import local_database
from raftdjango.formats.sql.schema import fetch_all, find_table_or_view
from raftdjango.formats.system_tables.events import LEASE_MS, WATCHERS, read_subscriptions
from raftdjango.formats.system_tables.schema import EVENT
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.health import services
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.system_tables.events import Subscription
    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

OVERDUE_MS = 300_000


class Backlog(NamedTuple):
    """A subscription whose next change is overdue."""

    task: str
    table: str
    expires_in_ms: int

    @property
    def was_just_renewed(self) -> bool:
        """Whether a scheduler may be working through a large number of changes."""
        return LEASE_MS - self.expires_in_ms < OVERDUE_MS


def check_subscriptions(site: SiteView) -> Findings:
    """Return a problem for each task whose changes are not being sent."""
    if not services.is_production() or not apps.is_installed("raftdjango.celery"):
        return []
    if not services.can_write(site):
        return None
    backlogs = [backlog for item in site.databases for backlog in _find_backlogs(item.alias)]
    return _describe_stalled(backlogs) if backlogs else []


def _describe_stalled(backlogs: list[Backlog]) -> Findings:
    stalled = {item.task: item for item in backlogs if not item.was_just_renewed}
    if not stalled or services.is_locked_by_deploy() or services.is_deploying():
        return None
    return [_describe(backlog) for backlog in stalled.values()]


def _find_backlogs(alias: str) -> list[Backlog]:
    ignored_readers = {WATCHERS, *get_settings().removed_tasks}
    with local_database(alias) as database:
        subscriptions = [
            item
            for item in read_subscriptions(database)
            if item.until_ms and item.reader not in ignored_readers
        ]
        if not subscriptions:
            return []
        now_ms = replication_of(connections[alias]).client.cluster_time_ms()
        return [
            Backlog(item.reader, item.table, item.until_ms - now_ms)
            for item in subscriptions
            if item.until_ms > now_ms and _is_overdue(database, item, now_ms)
        ]


def _is_overdue(database: sqlite3.Connection, subscription: Subscription, now_ms: int) -> bool:
    # A renamed table's changes are sent under the new name, and also stay under the old name.
    if find_table_or_view(database, subscription.table) is None:
        return False
    sql = (
        f"SELECT time_ms FROM main.{EVENT} WHERE table_name = ? AND (log_index, last) >= (?, ?)"
        " ORDER BY log_index, last LIMIT 1"
    )
    rows = fetch_all(database, sql, (subscription.table, *subscription.position))
    return any(now_ms - time_ms > OVERDUE_MS for (time_ms,) in rows)


def _describe(backlog: Backlog) -> Problem:
    detail = (
        f"No scheduler sends the changes of the table {backlog.table} to the @on_change task "
        f"{backlog.task!r}. Unless a scheduler knows that task, they will be discarded in "
        f"{format_duration(backlog.expires_in_ms / 1000)}."
    )
    problem = Problem.create(ProblemKind.UNSENT_CHANGES, detail, peer=repr(backlog.task))
    return replace(problem, subject=backlog.task)
