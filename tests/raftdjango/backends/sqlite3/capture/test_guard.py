"""The guard rejects raw SQL and driver calls that would bypass replication."""

from __future__ import annotations

import itertools
import sqlite3

import pytest
from django.db import DatabaseError, connection, transaction
from django.test import TransactionTestCase

from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.classify import ParsedStatement, StatementKind
from tests.support.backend.block_support import lock_to_write
from tests.support.backend.helpers import elsewhere, entries, raw
from tests.support.backend.models import Account
from tests.support.flushing import dropping_new_objects

INSERT = "INSERT INTO backend_account (name, balance) VALUES ('ada', 0)"


def count_elsewhere() -> int:
    """Return the number of committed accounts, as another connection sees it."""
    return int(elsewhere(Account.objects.count))


class TestCommitIsRejected(TransactionTestCase):
    def assert_rejected(self, function: object) -> None:
        with pytest.raises((DatabaseError, sqlite3.Error)):
            function()  # type: ignore[operator]
        assert count_elsewhere() == 0

    def test_commit_in_sql_is_rejected(self) -> None:
        for sql in ("COMMIT", "END", " commit transaction", "/* x */ COMMIT", "ROLLBACK"):
            with transaction.atomic():
                raw(INSERT)
                self.assert_rejected(lambda sql=sql: raw(sql))
                transaction.set_rollback(True)

    def test_commit_by_the_driver_is_rejected(self) -> None:
        with transaction.atomic():
            raw(INSERT)
            self.assert_rejected(connection.connection.commit)
            self.assert_rejected(lambda: connection.connection.execute("COMMIT"))
            self.assert_rejected(connection.connection.rollback)
            self.assert_rejected(lambda: connection.connection.executescript("SELECT 1"))
            transaction.set_rollback(True)

    def test_release_of_an_outermost_savepoint_is_rejected(self) -> None:
        """The authorizer cannot recognize this RELEASE, so the journal's foreign key must stop it."""
        with transaction.atomic():
            raw(INSERT)  # Create the capture triggers.
            transaction.set_rollback(True)
        driver = connection.connection
        capture = connection.replication.capture
        capture.prepare_triggers(["backend_account"])  # Make the capture triggers persist.
        try:
            with capture.guard.disabled():
                driver.execute("SAVEPOINT outermost")
            capture.guard.transaction_open = True
            capture.allow_changes()
            connection.replication.transaction.local.run(lambda: driver.execute(INSERT))
            self.assert_rejected(lambda: driver.execute("RELEASE outermost"))
        finally:
            with capture.guard.disabled():
                driver.rollback()
            capture.guard.transaction_open = False
            capture.forbid_changes()
        assert count_elsewhere() == 0

    def test_driver_writes_outside_a_transaction_are_rejected(self) -> None:
        """This holds for new and cached statements, with and without the capture triggers."""
        connection.ensure_connection()
        driver = connection.connection
        self.assert_rejected(lambda: driver.execute(INSERT))
        for _ in range(2):
            with transaction.atomic():
                raw(INSERT)
                transaction.set_rollback(True)
            self.assert_rejected(lambda: driver.execute(INSERT))
        with transaction.atomic():
            pass  # The capture triggers now persist.
        with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
            driver.execute(f"{INSERT} /* compiled now */")
        connection.replication.capture.allow_changes()
        try:
            # Even with changes allowed, the journal's foreign key rejects the write.
            self.assert_rejected(lambda: driver.execute(INSERT))
        finally:
            connection.replication.capture.forbid_changes()

    def test_commit_with_foreign_keys_off_is_rejected(self) -> None:
        """The journal's foreign key cannot prevent the commit in this case."""
        raw("PRAGMA foreign_keys = OFF")
        driver = connection.connection
        try:
            for _ in range(2):
                with transaction.atomic():
                    raw(INSERT)
                    self.assert_rejected(driver.commit)
                    transaction.set_rollback(True)
                self.assert_rejected(lambda: driver.execute(INSERT))
        finally:
            raw("PRAGMA foreign_keys = ON")

    def test_cached_uncaptured_statement_is_rejected(self) -> None:
        """The statement is in the driver's cache, and no trigger would stop it."""
        Account.objects.create(name="stays")
        sql = "DELETE FROM backend_account"
        driver = connection.connection
        with transaction.atomic(), connection.replication.as_statements():
            raw(sql)
            transaction.set_rollback(True)
        with pytest.raises(sqlite3.Error):
            driver.execute(sql)
        assert count_elsewhere() == 1

    def test_savepoint_outside_a_transaction_is_rejected(self) -> None:
        with pytest.raises(NotReplicable, match="atomic"):
            raw("SAVEPOINT mine")
        connection.ensure_connection()
        with pytest.raises(sqlite3.DatabaseError):
            connection.connection.execute("SAVEPOINT mine")

    def test_begin_in_sql_is_rejected(self) -> None:
        with pytest.raises(NotReplicable, match=r"django\.db\.transaction"):
            raw("BEGIN IMMEDIATE")

    def test_trigger_depth_limit_is_zero_except_while_writing(self) -> None:
        def depth() -> int:
            return int(connection.connection.getlimit(sqlite3.SQLITE_LIMIT_TRIGGER_DEPTH))

        for name, undo in (("ada", False), ("bob", True)):
            with transaction.atomic():
                assert depth() == 0
                lock_to_write()
                Account.objects.create(name=name)
                assert depth() > 0
                transaction.set_rollback(undo)
            assert depth() == 0
        with pytest.raises(DatabaseError), transaction.atomic():
            raw("INSERT OR ROLLBACK INTO backend_account (name) VALUES (NULL)")
        assert depth() == 0

    def test_executescript_is_rejected(self) -> None:
        with connection.cursor() as cursor, pytest.raises(NotReplicable):
            cursor.executescript(INSERT)
        assert count_elsewhere() == 0


class TestRejectedStatements(TransactionTestCase):
    def assert_rejected(self, sql: str, match: str | None = None) -> None:
        for inside in (False, True):
            with entries() as found, pytest.raises(NotReplicable, match=match):
                if inside:
                    with transaction.atomic():
                        raw(sql)
                else:
                    raw(sql)
            assert not found

    def test_attach_detach_and_vacuum_are_rejected(self) -> None:
        self.assert_rejected("ATTACH ':memory:' AS mine", "ATTACH")
        self.assert_rejected("DETACH mine")
        self.assert_rejected("VACUUM", "run 'manage.py raftctl vacuum' on each machine")
        self.assert_rejected("/* nightly */ vacuum;", "VACUUM is not supported.* raftctl vacuum")

    def test_pragmas_that_write_are_rejected(self) -> None:
        for pragma in (
            "user_version = 3",
            "legacy_alter_table = ON",
            "writable_schema = ON",
            "recursive_triggers = OFF",
        ):
            self.assert_rejected(f"PRAGMA {pragma}", pragma.split()[0])

    def test_pragmas_that_read_are_allowed(self) -> None:
        assert raw("PRAGMA journal_mode") == [("wal",)]
        assert raw("PRAGMA table_info(backend_account)")
        assert raw("SELECT name FROM pragma_table_info('backend_account')")
        assert raw("SELECT value FROM json_each('[1]')") == [(1,)]

    def test_system_tables_are_read_only(self) -> None:
        raw("SELECT * FROM raftdjango_state")
        self.assert_rejected("UPDATE raftdjango_state SET applied_index = 9", "raftdjango_state")
        self.assert_rejected("DELETE FROM raftdjango_outcome", "raftdjango_outcome")
        self.assert_rejected("DROP TABLE raftdjango_key", "raftdjango_key")
        self.assert_rejected("DELETE FROM temp.raftdjango_journal")

    def test_temporary_tables_are_rejected(self) -> None:
        self.assert_rejected("CREATE TEMP TABLE mine (id INTEGER PRIMARY KEY)", "Temporary tables")

    def test_unsupported_virtual_tables_are_rejected(self) -> None:
        self.assert_rejected("CREATE VIRTUAL TABLE sizes USING dbstat", "dbstat")
        self.assert_rejected("CREATE VIRTUAL TABLE boxes USING rtree (id, a, b)", '"rtree"')

    def test_updating_a_rowid_that_is_not_the_primary_key_is_rejected(self) -> None:
        raw("CREATE TABLE named (name TEXT PRIMARY KEY)")
        raw('CREATE TABLE numbered (id INTEGER PRIMARY KEY, "ROWID" INTEGER)')
        try:
            raw("INSERT INTO named VALUES ('a')")
            raw("INSERT INTO numbered VALUES (1, 1)")
            for name in ("rowid", "oid", "_rowid_"):
                self.assert_rejected(f"UPDATE named SET {name} = 9", "rowid of the table .named.")
            raw('UPDATE numbered SET "ROWID" = 2, oid = 3')
            assert elsewhere(lambda: raw("SELECT * FROM numbered")) == [(3, 2)]
        finally:
            raw("DROP TABLE named")
            raw("DROP TABLE numbered")

    def test_write_misclassified_as_a_read_is_rejected(self) -> None:
        """The guard does not rely on the classifier."""
        unknown = "SELECT 1 /* and */"
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                "raftdjango.backends.sqlite3.cursor.parse",
                lambda _: ParsedStatement(StatementKind.READ, "SELECT"),
            )
            with pytest.raises(NotReplicable):
                raw(INSERT)
            with pytest.raises(NotReplicable), transaction.atomic():
                raw(INSERT)
            assert raw(unknown) == [(1,)]
        assert count_elsewhere() == 0


class TestNotReplicableTables(TransactionTestCase):
    """Tables that a file may have had before it was replicated."""

    def make(self, *statements: str) -> None:
        """Execute the statements on the applier's connection, which bypasses replication."""
        from raftdjango.testing.cluster import InProcessCluster

        driver = InProcessCluster.of(str(connection.settings_dict["NAME"])).connection
        for statement in statements:
            driver.execute(statement)

    def assert_rejected(self, sql: str, match: str) -> None:
        with pytest.raises(NotReplicable, match=match):
            raw(sql)
        with pytest.raises(NotReplicable, match=match), transaction.atomic():
            raw(sql)

    def test_write_to_a_table_without_a_primary_key_is_rejected(self) -> None:
        self.make("CREATE TABLE keyless (value)")
        try:
            self.assert_rejected("INSERT INTO keyless VALUES (1)", '"keyless" has no primary key')
        finally:
            self.make("DROP TABLE keyless")

    def test_key_collation_must_not_separate_values_that_the_column_treats_as_equal(self) -> None:
        self.enterContext(dropping_new_objects())
        for column, key in itertools.product(["BINARY", "NOCASE", "RTRIM"], repeat=2):
            sql = (
                f"CREATE TABLE {column}_{key} (n integer, k text COLLATE {column},"
                f" PRIMARY KEY (n, k COLLATE {key}))"
            )
            if column in {"BINARY", key}:
                raw(sql)
            else:
                self.assert_rejected(sql, "primary key.*collation")

    def test_no_write_confuses_keys_that_differ_only_in_case(self) -> None:
        self.enterContext(dropping_new_objects())
        self.make(
            "CREATE TABLE box (id INTEGER PRIMARY KEY)",
            "CREATE TABLE item (k text COLLATE NOCASE, box REFERENCES box ON DELETE CASCADE,"
            " PRIMARY KEY (k COLLATE BINARY))",
            "INSERT INTO box VALUES (1), (2)",
            "INSERT INTO item VALUES ('a', 1), ('A', 2)",
        )
        raw("CREATE INDEX item_box ON item (box)")  # Tell the backend about the new schema.
        self.assert_rejected("UPDATE item SET box = NULL WHERE box = 1", "primary key.*collation")
        with pytest.raises(NotReplicable, match=r"primary key.*collation"):
            raw('DELETE FROM "box" WHERE "box"."id" IN (%s)', (1,))
        assert raw("SELECT count(*) FROM item") == [(2,)]

        self.make("UPDATE item SET k = 'b' WHERE box = 2")
        raw("CREATE UNIQUE INDEX item_k ON item (k)")
        raw('DELETE FROM "box" WHERE "box"."id" IN (%s)', (1,))
        assert raw("SELECT * FROM item") == [("b", 2)]

    def test_creating_a_table_without_a_primary_key_is_rejected(self) -> None:
        for sql in ("CREATE TABLE keyless (a, b)", "CREATE TABLE keyless AS SELECT 1 AS a"):
            self.assert_rejected(sql, '"keyless" has no primary key.*Add a primary key')
        with transaction.atomic():
            with pytest.raises(NotReplicable):
                raw("CREATE TABLE keyless (a)")
            assert "keyless" not in connection.introspection.table_names()
            raw("CREATE TABLE keyed (a INTEGER PRIMARY KEY)")
            raw("INSERT INTO keyed VALUES (1)")
        try:
            assert raw("SELECT a FROM keyed") == [(1,)]
            raw("CREATE TABLE IF NOT EXISTS keyed (a INTEGER PRIMARY KEY)")
            raw("CREATE TABLE pairs (a, b, PRIMARY KEY (b, a)) WITHOUT ROWID")
        finally:
            raw("DROP TABLE IF EXISTS pairs")
            raw("DROP TABLE keyed")

    def test_null_in_a_primary_key_is_rejected(self) -> None:
        self.make("CREATE TABLE keyed (a TEXT, b TEXT, PRIMARY KEY (a, b))")
        try:
            self.assert_rejected("INSERT INTO keyed VALUES ('x', NULL)", "NULL in its primary key")
        finally:
            self.make("DROP TABLE keyed")

    def test_write_to_a_view_is_rejected(self) -> None:
        self.make("CREATE VIEW seen AS SELECT * FROM backend_account")
        try:
            with pytest.raises(DatabaseError):
                raw("DELETE FROM seen")
        finally:
            self.make("DROP VIEW seen")
