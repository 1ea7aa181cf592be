"""Scripts that serve requests with Django's default of one connection per request."""

from __future__ import annotations

import gc
import sqlite3
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from django.core.handlers.asgi import ASGIHandler
from django.core.signals import request_finished, request_started
from django.db import connection, transaction
from django.db.backends.signals import connection_created

from tests.support.project.models import Item
from tests.system.cluster.connecting import create, in_child

_latest: Callable[[], object] = object
"""A weak reference to the SQLite connection of the last request."""


def request(view: Callable[[], Any], handler: type | None = None) -> list[Any]:
    """Serve a request in a new thread. Return whether it reused a connection, and its result."""

    def serve() -> list[Any]:
        global _latest
        request_started.send(None)
        try:
            connection.ensure_connection()
            is_reused = _latest() is connection.replication.capture.connection
            _latest = weakref.ref(connection.replication.capture.connection)
            return [is_reused, view()]
        finally:
            request_finished.send(handler)
            assert connection.connection is None

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(serve).result()


def rows(sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchall()


def request_sql(*statements: str) -> list[Any]:
    """Serve a request whose transaction executes these statements."""
    return request(transaction.atomic(lambda: [rows(sql) for sql in statements][-1]))


def requests_that_write(prefix: str) -> dict[str, Any]:
    """Perform each kind of write, with enough rows that the journal is packed."""
    signals = []

    def note(**kwargs: Any) -> None:
        signals.append(1)

    @transaction.atomic
    def many() -> int:
        Item.objects.bulk_create(Item(name=f"{prefix} many {n}") for n in range(1100))
        gc.collect()  # Frees the objects that earlier requests attached to the connection.
        return Item.objects.filter(name__startswith=f"{prefix} many").update(value=1)

    connection_created.connect(note)
    views = [
        transaction.atomic(lambda: create(f"{prefix} block", 2)),
        lambda: create(prefix, 2),
        many,
    ]
    return {"reused": [request(view)[0] for view in views], "signals": len(signals)}


def _pragma() -> None:
    rows("PRAGMA reverse_unordered_selects = ON")


def _half_read() -> object:
    cursor = connection.connection.cursor(sqlite3.Cursor).execute("SELECT * FROM sqlite_master")
    cursor.fetchone()
    return cursor


def _open_transaction() -> None:
    connection.set_autocommit(False)
    create("never committed", 1)


LEFT_BEHIND: dict[str, Callable[[], object]] = {
    "function": lambda: connection.connection.create_function("mine", 0, int),
    "pinned function": lambda: connection.connection.create_function("random", 0, int),
    "collation": lambda: connection.connection.create_collation("mine", lambda a, b: 0),
    "pragma": _pragma,
    "driver's pragma": lambda: connection.connection.execute("PRAGMA foreign_keys = 0").fetchall(),
    "trace": lambda: connection.connection.set_trace_callback(len),
    "progress": lambda: connection.connection.set_progress_handler(bool, 1000),
    "limit": lambda: connection.connection.setlimit(sqlite3.SQLITE_LIMIT_COLUMN, 100),
    "row factory": lambda: setattr(connection.connection, "row_factory", sqlite3.Row),
    "text factory": lambda: setattr(connection.connection, "text_factory", bytes),
    "reference": lambda: connection.connection,
    "cursor": lambda: connection.cursor(),
    "half-read cursor": _half_read,
    "transaction": _open_transaction,
    "close()": lambda: connection.close(),
    "nothing": lambda: rows("PRAGMA table_info(project_item)"),
}


def reused_after() -> list[str]:
    """Return the names of the `LEFT_BEHIND` cases after which the connection is still reused."""
    found = []
    for name, view in LEFT_BEHIND.items():
        result = request(view)
        if request(Item.objects.count)[0]:
            found.append(name)
        del result
    return found


def reused_with_other_options() -> bool:
    request(Item.objects.count)
    connection.settings_dict["OPTIONS"]["timeout"] = 7
    return request(Item.objects.count)[0]


def reused_under_asgi() -> list[Any]:
    """Serve two ASGI requests with `init_command` and `CONN_MAX_AGE` set.

    `CONN_MAX_AGE` has no effect under ASGI.
    """
    connection.settings_dict["CONN_MAX_AGE"] = None
    connection.settings_dict["OPTIONS"]["init_command"] = "PRAGMA cache_size = 77;"
    return [request(lambda: rows("PRAGMA cache_size"), ASGIHandler) for _ in range(2)]


def reused_by_a_child() -> list[bool]:
    """Return whether a forked child, and then its parent, reuses the idle connection."""
    request(Item.objects.count)
    return [in_child(lambda: request(Item.objects.count)[0])(), request(Item.objects.count)[0]]


__all__ = [
    "request_sql",
    "requests_that_write",
    "reused_after",
    "reused_by_a_child",
    "reused_under_asgi",
    "reused_with_other_options",
]
