"""Broadcast messages, called notices: worker commands, their replies, events and broadcast tasks.

A notice is delivered only to the listeners that exist when it is posted. It is stored as a single
row regardless of the number of listeners, and each listener tracks its own position in the table.
Listening therefore requires no writes, and a listener that dies leaves nothing to clean up.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.db import Error, connections
from kombu.utils.json import dumps

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.models import Notice, QueuedTask
from raftdjango.events.sources import local_database
from raftdjango.exceptions import CommitUncertain

TABLE = Notice._meta.db_table
RETENTION_S = 300
"""How long a notice remains available to slow listeners, like Celery's `control_queue_ttl`."""
PURGE_DELAY_MS = 60_000
"""Expired rows are purged once any row is this far past its expiry time.

Purging in batches means that most messages don't incur a second write.
"""
BATCH_SIZE = 200
"""Maximum number of notices read or posted in one batch."""


def build(exchange: str, routing_key: str, message: dict[str, Any]) -> Notice:
    """Return an unsaved `Notice` for a kombu message."""
    payload = dumps(message)  # type: ignore[no-untyped-call]
    return Notice(exchange=exchange, routing_key=routing_key, payload=payload)


def post(using: str, rows: list[Notice]) -> None:
    """Save notices.

    Don't call this inside an application's transaction: the primary keys might then not be in
    commit order, and listeners rely on that order.
    """
    expires_ms = purge_and_get_expiry(using, RETENTION_S)
    for row in rows:
        row.pk = None
        row.expires_ms = expires_ms
    Notice.objects.using(using).bulk_create(rows)


def purge_and_get_expiry(using: str, retention_s: float) -> int:
    """Purge expired rows if necessary, and return the cluster time at which a new row expires."""
    now_ms = replication_of(connections[using]).client.cluster_time_ms()
    for model in (Notice, QueuedTask):
        rows = model.objects.using(using)
        if rows.filter(expires_ms__lt=now_ms - PURGE_DELAY_MS).exists():
            # If `CommitUncertain` propagated, the caller would assume that its own message might
            # have been committed.
            with suppress(CommitUncertain):
                rows.filter(expires_ms__lt=now_ms).delete()
    return now_ms + int(1000 * retention_s)


class Listener:
    """Reads the notices that are posted after the listener is created."""

    def __init__(self, using: str) -> None:
        self._using = using
        # Catch up first. Otherwise, a worker on a lagging machine would execute old commands,
        # such as a shutdown.
        with suppress(Error):
            if not connections[using].in_atomic_block:
                replication_of(connections[using]).refresh()
        self._position: int | None = None
        with suppress(Error):  # A worker may start before the tables exist on its machine.
            self.read()

    def read(self) -> list[tuple[str, str, str]]:
        """Return the next unread notices as (exchange, routing key, payload) tuples."""
        last_id = self._query(f"SELECT max(id) FROM {TABLE}")[0][0] or 0  # noqa: S608
        if self._position is None or last_id <= self._position:
            self._position = last_id  # The highest id can decrease after a restore.
            return []
        rows = self._query(
            f"SELECT id, exchange, routing_key, payload FROM {TABLE}"  # noqa: S608
            f" WHERE id > {self._position} ORDER BY id LIMIT {BATCH_SIZE}"
        )
        self._position = rows[-1][0] if rows else last_id
        return [row[1:] for row in rows]

    def _query(self, sql: str) -> list[Any]:
        with local_database(self._using) as database:
            return database.execute(sql).fetchall()
