"""Broadcast messages, called notices: worker commands, their replies, events and broadcast tasks.

A notice is delivered only to the listeners that exist when it is posted. `events/broadcasts.py`
describes how notices are stored and read.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.db import Error, connections
from kombu.utils.json import dumps

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.models import Notice, QueuedTask
from raftdjango.celery.own_reads import unchecked_outside_transaction
from raftdjango.events import broadcasts

RETENTION_S = 300
"""How long a notice remains available to slow listeners, like Celery's `control_queue_ttl`."""
BATCH_SIZE = broadcasts.BATCH_SIZE


def build(exchange: str, routing_key: str, message: dict[str, Any]) -> Notice:
    """Return an unsaved `Notice` for a kombu message."""
    payload = dumps(message)  # type: ignore[no-untyped-call]
    return Notice(exchange=exchange, routing_key=routing_key, payload=payload)


def post(using: str, rows: list[Notice]) -> None:
    """Save up to `BATCH_SIZE` notices. Don't call this inside an application's transaction."""
    expires_ms = purge_and_get_expiry(using, RETENTION_S)
    for row in rows:
        row.expires_ms = expires_ms
    broadcasts.append(using, rows)


def purge_and_get_expiry(using: str, retention_s: float) -> int:
    """Purge expired rows if necessary, and return the cluster time at which a new row expires."""
    with unchecked_outside_transaction(using):  # A stale read only postpones the purge.
        return broadcasts.purge(using, (Notice, QueuedTask)) + int(1000 * retention_s)


class Listener(broadcasts.Reader):
    """Reads the notices that are posted after the listener is created.

    `read()` returns them as (exchange, routing key, payload) tuples.
    """

    def __init__(self, using: str) -> None:
        columns = ("exchange", "routing_key", "payload")
        super().__init__(using, Notice, columns, time_column="expires_ms")
        # Catch up first. Otherwise, a worker on a lagging machine would execute old commands,
        # such as a shutdown.
        with suppress(Error):
            if not connections[using].in_atomic_block:
                replication_of(connections[using]).refresh()
        with suppress(Error):  # A worker may start before the tables exist on its machine.
            self.read()
