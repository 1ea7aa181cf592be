"""Messages for whoever listens now: commands to workers, their replies, events and broadcast tasks.

A notice is one row, however many listen. Each listener remembers the last row that it has read. So
listening writes nothing, and a listener that dies leaves nothing behind.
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
KEPT_S = 300
"""For how long a busy listener can still read a notice, as with Celery's `control_queue_ttl`."""
OVERDUE_MS = 60_000
"""Expired rows are deleted when one is this late, so that few messages cost a second write."""
BATCH = 200


def build(exchange: str, routing_key: str, message: dict[str, Any]) -> Notice:
    """Return the unsaved row for one of kombu's messages."""
    payload = dumps(message)  # type: ignore[no-untyped-call]
    return Notice(exchange=exchange, routing_key=routing_key, payload=payload)


def post(using: str, rows: list[Notice]) -> None:
    """Write notices. In a caller's transaction, their keys might not follow the order of commits."""
    expires_ms = expiry(using, KEPT_S)
    for row in rows:
        row.pk, row.expires_ms = None, expires_ms
    Notice.objects.using(using).bulk_create(rows)


def expiry(using: str, seconds: float) -> int:
    """Return the cluster time at which a new row expires, and delete those that have expired."""
    now_ms = replication_of(connections[using]).client.cluster_time_ms()
    for model in (Notice, QueuedTask):
        rows = model.objects.using(using)
        if rows.filter(expires_ms__lt=now_ms - OVERDUE_MS).exists():
            with suppress(CommitUncertain):  # The caller would take it for that of its message.
                rows.filter(expires_ms__lt=now_ms).delete()
    return now_ms + int(1000 * seconds)


class Listener:
    """Reads the notices that are posted from now on."""

    def __init__(self, using: str) -> None:
        self._using = using
        # A machine that is catching up would otherwise obey old commands, such as a shutdown.
        with suppress(Error):
            if not connections[using].in_atomic_block:
                replication_of(connections[using]).refresh()
        self._position: int | None = None
        with suppress(Error):  # A worker may start before its machine has the tables.
            self.read()

    def read(self) -> list[tuple[str, str, str]]:
        """Return the exchange, the routing key and the payload of the next notices."""
        last = self._query(f"SELECT max(id) FROM {TABLE}")[0][0] or 0  # noqa: S608
        if self._position is None or last <= self._position:
            self._position = last  # A restore sets the keys back.
            return []
        rows = self._query(
            f"SELECT id, exchange, routing_key, payload FROM {TABLE}"  # noqa: S608
            f" WHERE id > {self._position} ORDER BY id LIMIT {BATCH}"
        )
        self._position = rows[-1][0] if rows else last
        return [row[1:] for row in rows]

    def _query(self, sql: str) -> list[Any]:
        with local_database(self._using) as database:
            return database.execute(sql).fetchall()
