"""No method of the sqlite3 driver bypasses replication, and every method is accounted for."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from operator import attrgetter, methodcaller
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
from django.db import DatabaseError, connection, transaction
from django.test import TransactionTestCase

from raftdjango.exceptions import NotReplicable
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.connection import LockedConnection

INSERT = "INSERT INTO backend_account (name, balance) VALUES ('ada', 0)"

CONNECTION = {
    "DataError, DatabaseError, Error, IntegrityError, InterfaceError, InternalError, "
    "NotSupportedError, OperationalError, ProgrammingError, Warning": "classes of errors",
    "execute, executemany, executescript, cursor, iterdump": (
        "SQL: the guard is asked; changes of rows are rejected"
    ),
    "__call__": "compiles SQL, and the guard is asked; only a cursor executes it",
    "commit, rollback, __enter__, __exit__": "SQL of the driver's: the guard is asked",
    "close": "rolls back",
    "isolation_level, autocommit": "only to what they are already",
    "blobopen": "only to read",
    "deserialize": "rejected",
    "set_authorizer": "rejected",
    "setlimit": "not of triggers' depth; the others have statements fail, or not",
    "setconfig": "only what SQL means with quotes, and plans",
    "enable_load_extension, load_extension": "machine code may do anything; noted",
    "create_function, create_aggregate, create_window_function, create_collation": (
        "local transactions alone use them: nodes apply with connections of their own"
    ),
    "backup": "writes another database; as its target there is no stopping it: documented",
    "serialize, getlimit, getconfig, in_transaction, total_changes": "read",
    "interrupt, set_progress_handler, set_trace_callback": "have statements fail, or watch them",
    "row_factory, text_factory": "what is fetched; capture fetches without",
    "__del__, __module__, __text_signature__": "of any class",
}
CURSOR = {
    "execute, executemany, executescript": "SQL: the guard is asked",
    "__iter__, __next__, fetchone, fetchmany, fetchall": "read",
    "arraysize, description, lastrowid, rowcount, connection": "tell",
    "row_factory": "what is fetched; capture fetches without",
    "setinputsizes, setoutputsize": "do nothing",
    "close": "resets the statement",
    "__module__": "of any class",
}


@pytest.mark.parametrize(
    ("kind", "known"), [(sqlite3.Connection, CONNECTION), (sqlite3.Cursor, CURSOR)]
)
def test_every_attribute_of_the_driver_is_listed_here(kind: type, known: dict[str, str]) -> None:
    looked_at = {name for names in known for name in names.split(", ")}
    assert set(dir(kind)) - set(dir(object)) <= looked_at


def driver() -> LockedConnection:
    connection.ensure_connection()
    found: LockedConnection = connection.connection
    return found


class TestDriverMethods(TransactionTestCase):
    def assert_rejected(self, work: Callable[[], Any], match: str) -> None:
        with pytest.raises(NotReplicable, match=match):
            work()
        with transaction.atomic():
            Account.objects.create(name="undone")
            with pytest.raises(NotReplicable, match=match):
                work()
            transaction.set_rollback(True)

    def test_blobs_are_read_only(self) -> None:
        account = Account.objects.create(name="hello")

        def write() -> None:
            with driver().blobopen("backend_account", "name", account.pk) as blob:
                blob.write(b"XX")

        self.assert_rejected(write, "readonly=True")
        with driver().blobopen("backend_account", "name", account.pk, readonly=True) as blob:
            assert blob.read() == b"hello"
            blob.seek(0)
            with pytest.raises(sqlite3.OperationalError):
                blob.write(b"XX")
        assert elsewhere(lambda: Account.objects.get(pk=account.pk)).name == "hello"

    def test_cached_rollback_statement_cannot_be_reused(self) -> None:
        transaction.atomic(Account.objects.count)()
        with transaction.atomic(), pytest.raises(sqlite3.DatabaseError, match="not authorized"):
            driver().execute("ROLLBACK")

    def test_authorizer_and_trigger_depth_cannot_be_changed(self) -> None:
        self.assert_rejected(lambda: driver().set_authorizer(None), "set_authorizer")
        limit = sqlite3.SQLITE_LIMIT_TRIGGER_DEPTH
        self.assert_rejected(lambda: driver().setlimit(limit, 10), "depth")
        lengths = sqlite3.SQLITE_LIMIT_LENGTH
        before = driver().setlimit(lengths, 10_000)
        assert driver().setlimit(lengths, before) == 10_000

    def test_setconfig_cannot_disable_triggers_or_foreign_keys(self) -> None:
        triggers = 1003
        foreign_keys = 1002
        double_quotes = 1013
        for setting in (triggers, foreign_keys):
            self.assert_rejected(
                lambda setting=setting: driver().setconfig(setting, False), "setconfig"
            )
        if hasattr(sqlite3.Connection, "setconfig"):
            driver().setconfig(double_quotes, True)

    def test_deserialize_is_rejected(self) -> None:
        copy = driver().serialize()
        self.assert_rejected(lambda: driver().deserialize(copy), "deserialize")

    def test_driver_transaction_control_is_rejected(self) -> None:
        self.assert_rejected(
            lambda: setattr(driver(), "isolation_level", "DEFERRED"), "transaction"
        )
        self.assert_rejected(lambda: setattr(driver(), "autocommit", True), "transaction")
        with transaction.atomic():
            Account.objects.create(name="ada")
            driver().isolation_level = None
            assert driver().in_transaction
        assert elsewhere(Account.objects.count) == 1

    def test_autocommit_option_is_not_passed_to_the_driver(self) -> None:
        connection.close()
        options = connection.settings_dict["OPTIONS"]
        options["autocommit"] = True
        try:
            with transaction.atomic():
                Account.objects.create(name="undone")
                transaction.set_rollback(True)
            assert not driver().in_transaction
        finally:
            del options["autocommit"]
            connection.close()

    def test_driver_context_manager_cannot_commit(self) -> None:
        with transaction.atomic():
            raw(INSERT)
            with pytest.raises(sqlite3.DatabaseError), driver():
                pass
            transaction.set_rollback(True)
        assert elsewhere(Account.objects.count) == 0

    def test_rows_can_be_changed_only_through_djangos_cursors(self) -> None:
        """Django's cursors manage keys and record the transaction's statements for a replay."""
        changes = (INSERT, f"WITH w AS (SELECT 1) {INSERT}", "DELETE FROM backend_account")
        with transaction.atomic():
            Account.objects.create(name="undone")
            for execute in (driver().execute, driver().cursor().execute):
                for sql in changes:
                    with pytest.raises(NotReplicable, match="raw sqlite3 cursor"):
                        execute(sql)
            with pytest.raises(NotReplicable, match="raw sqlite3 cursor"):
                driver().executemany("UPDATE backend_account SET balance = ?", [(1,)])
            transaction.set_rollback(True)
        with transaction.atomic():
            Account.objects.create(name="kept")
            assert driver().execute("SELECT count(*) FROM backend_account").fetchone() == (1,)
            with pytest.raises(NotReplicable):
                driver().execute(INSERT)
        assert [account.name for account in elsewhere(lambda: list(Account.objects.all()))] == [
            "kept"
        ]

    def test_write_by_a_plain_sqlite3_cursor_commits_with_the_transaction(self) -> None:
        with transaction.atomic():
            with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
                sqlite3.Cursor(driver()).execute(INSERT)  # The transaction has not written yet.
            Account.objects.create(name="one")
            sqlite3.Cursor(driver()).execute(INSERT)
        assert elsewhere(Account.objects.count) == 2


class TestOwnConnectionOfAnIterator(TransactionTestCase):
    def test_an_iterators_connection_only_reads(self) -> None:
        Account.objects.create(name="bob")
        with closing(connection.chunked_cursor()) as cursor:
            cursor.execute("PRAGMA query_only = OFF")
            for sql in (INSERT, "BEGIN IMMEDIATE", "ATTACH '' AS mine"):
                with pytest.raises(NotReplicable):
                    cursor.execute(sql)
            with pytest.raises(NotReplicable):
                cursor.executemany("DELETE FROM backend_account WHERE id = %s", [(1,)])
            with pytest.raises(NotReplicable):
                cursor.connection.set_authorizer(None)
            with pytest.raises(DatabaseError):
                cursor.execute("SELECT nothing FROM backend_account")
            cursor.execute("SELECT name FROM backend_account")
            assert cursor.fetchall() == [("bob",)]


@pytest.mark.django_db
@pytest.mark.parametrize(
    "read",
    [attrgetter("in_transaction"), attrgetter("total_changes"), methodcaller("getlimit", 0)],
)
def test_reading_the_state_waits_for_the_connections_lock(read) -> None:
    """Waiting for SQLite's mutex instead would hold the GIL, which the mutex's holder needs."""
    with mock.patch.object(driver(), "lock") as lock:
        read(driver())
    lock.__enter__.assert_called_once()
