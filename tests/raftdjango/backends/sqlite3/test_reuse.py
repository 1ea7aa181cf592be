"""A connection is reused only if the previous request holds no reference to it."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import ProgrammingError, connection, transaction

from raftdjango.backends.sqlite3.reuse import idle_connections
from raftdjango.events.sources import local_database
from raftdjango.middleware.read_your_writes import _local_position
from raftdjango.transaction.waiting import applied_index
from tests.raftdjango.backends.sqlite3.connection_reuse import _as_with_nodes
from tests.support.backend.models import Account

__all__ = ["_as_with_nodes"]

pytestmark = pytest.mark.django_db(transaction=True)
ALL = "SELECT * FROM backend_account"


def request(view: Callable[[], Any]) -> tuple[Any, Any]:
    """Run a request, and return the driver connection that it used and the view's result."""
    connection.ensure_connection()
    try:
        return connection.replication.capture.connection, view()
    finally:
        connection.close_if_unusable_or_obsolete()


def _iterator_of_a_transaction() -> Iterator[Account]:
    with transaction.atomic():
        rows = Account.objects.iterator(chunk_size=1)
        next(rows)
    return rows


def _context() -> object:
    with connection.connection as entered:
        return entered


def _changes() -> None:
    with local_database("default") as database:
        database.execute("SELECT 1").fetchall()


HELD: dict[str, Callable[[], object]] = {
    "the connection": lambda: connection.connection,
    "a method": lambda: connection.connection.execute,
    "a cursor": lambda: connection.cursor(),
    "a cursor's method": lambda: connection.cursor().fetchall,
    "a cursor's connection": lambda: connection.cursor().connection,
    "a driver's cursor": lambda: connection.connection.execute("SELECT * FROM sqlite_master"),
    "its connection": lambda: connection.connection.cursor().connection,
    "a dump": lambda: connection.connection.iterdump(),
    "a context": _context,
    "an iterator": _iterator_of_a_transaction,
    "a factory": lambda: setattr(connection.connection, "text_factory", bytes),
    "a function": lambda: connection.cursor().connection.create_function("mine", 0, int),
}
ORDINARY: dict[str, Callable[[], object]] = {
    "a query": lambda: list(Account.objects.all()),
    "a write": lambda: Account.objects.create(name="cy"),
    "a block": transaction.atomic(lambda: Account.objects.select_for_update().first().save()),
    "a bulk": lambda: Account.objects.bulk_create(Account(name=name) for name in "xy"),
    "an iteration": lambda: list(Account.objects.iterator()),
    "a position": lambda: (_local_position("default"), applied_index(connection)),
    "changes": _changes,
    "a look": lambda: (connection.connection is None, hasattr(connection.connection, "info")),
}


@pytest.mark.parametrize("what", HELD)
def test_connection_is_closed_if_its_request_kept_a_reference(what: str) -> None:
    first, held = request(HELD[what])
    assert request(Account.objects.count)[0] is not first
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        first.execute("SELECT 1")
    if what == "an iterator":
        with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
            list(held)


@pytest.mark.parametrize("what", ORDINARY)
def test_connection_is_reused_after_an_ordinary_request(
    what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(sys, "getrefcount")
    first, _ = request(ORDINARY[what])
    assert request(Account.objects.count)[0] is first


def test_kept_connection_and_cursor_are_closed_as_on_stock_sqlite() -> None:
    _, (held, cursor) = request(lambda: (connection.connection, connection.cursor()))
    assert isinstance(held, sqlite3.Connection)
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        held.execute("SELECT 1")
    with pytest.raises(ProgrammingError, match="closed database"):
        cursor.execute("SELECT 1")


def test_a_process_that_serves_no_requests_has_the_drivers_connection(monkeypatch) -> None:
    def count() -> int:
        return len(sqlite3.Cursor(connection.connection).execute(ALL).fetchall())

    monkeypatch.setattr(idle_connections, "serves_requests", False)
    for _ in range(2):
        connection.ensure_connection()
        assert count() == 2
        connection.close()
    first, held = request(lambda: connection.connection)
    assert held is first
    second, _ = request(bool)
    assert second is not first
    assert request(bool)[0] is second


def test_passing_the_proxy_to_the_driver_raises_a_helpful_error() -> None:
    connection.ensure_connection()
    with pytest.raises(TypeError, match=r"not a proxy: pass its cursor\(\)\.connection"):
        sqlite3.Cursor(connection.connection)
    assert (
        len(sqlite3.Cursor(connection.connection.cursor().connection).execute(ALL).fetchall()) == 2
    )
