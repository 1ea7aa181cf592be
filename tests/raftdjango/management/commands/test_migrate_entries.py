"""`migrate` commits a migration and its record in one entry, and sends large updates as SQL."""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, migrations, models
from django.db.models import F
from django.test import TransactionTestCase

from raftdjango.backends.sqlite3 import backfills
from raftdjango.formats.entries import Statement, WriteSet
from tests.raftdjango.management.unapplied import sessions_unapplied
from tests.support.backend.helpers import raw
from tests.support.backend.large_changes import every_change_is_large
from tests.support.backend.models import Account, Booking

pytestmark = pytest.mark.extended

MIGRATION = importlib.import_module("django.contrib.sessions.migrations.0001_initial").Migration
CREATE = MIGRATION.operations[0]
"""Creates `django_session`, with an index that Django adds through deferred SQL."""
REBUILD = migrations.AlterField("Session", "session_data", models.TextField(null=True))
NOTHING = migrations.RunPython(migrations.RunPython.noop, migrations.RunPython.noop)
RECORDED = "SELECT count(*) FROM django_migrations WHERE app = 'sessions'"


class MigrationTestCase(TransactionTestCase):
    # Each `migrate` renders the models of all available apps.
    available_apps = ("django.contrib.sessions", "raftdjango", "tests.support.backend")

    def setUp(self) -> None:
        self.enterContext(sessions_unapplied())

    @contextmanager
    def migration(self, *operations: object, **attributes: object) -> Iterator[None]:
        with mock.patch.multiple(MIGRATION, operations=list(operations), **attributes):
            yield

    def migrate(self, *arguments: str) -> list[list[str]]:
        """Migrate, and return the SQL statements and the changed tables of each entry."""
        proposer = connection.replication.proposer
        with mock.patch.object(proposer, "propose", wraps=proposer.propose) as propose:
            call_command("migrate", "sessions", *arguments, verbosity=0)
        return [
            [
                operation.sql if isinstance(operation, Statement) else operation.table.name
                for operation in body.operations
            ]
            for (body, *_), _ in propose.call_args_list
            if isinstance(body, WriteSet)
        ]


class TestRecord(MigrationTestCase):
    def test_migration_and_record_share_an_entry_in_both_directions(self) -> None:
        (forwards,) = self.migrate()
        (backwards,) = self.migrate("zero")
        assert "CREATE INDEX" in forwards[-2]
        assert "DROP TABLE" in backwards[-2]
        assert forwards[-1] == backwards[-1] == "django_migrations"

    def test_schema_only_migration_is_atomic_despite_atomic_false(self) -> None:
        with self.migration(CREATE, REBUILD, atomic=False):
            assert len(self.migrate()) == len(self.migrate("zero")) == 1

    def test_non_atomic_migration_rebuilds_in_one_entry_and_records_last(self) -> None:
        with self.migration(CREATE, REBUILD, NOTHING, atomic=False):
            _, rebuild, record = self.migrate()
        verbs = [sql.split()[0] for sql in rebuild]
        assert verbs == ["CREATE", "INSERT", "DROP", "ALTER", "CREATE"]
        assert record == ["django_migrations"]

    def test_all_rows_of_a_squashed_migration_are_in_one_entry(self) -> None:
        replaces = [("sessions", "0001_old"), ("sessions", "0002_old")]
        for atomic, options in ((True, ()), (False, ()), (False, ("--fake",))):
            with self.migration(CREATE, NOTHING, atomic=atomic, replaces=replaces):
                for target in ((), ("zero",)):
                    rows = [
                        entry.count("django_migrations")
                        for entry in self.migrate(*target, *options)
                    ]
                    assert next(filter(None, rows)) >= len(replaces)
                    assert raw(RECORDED) == [(0 if target else 3,)]

    def test_foreign_key_violation_rolls_back_and_restores_pragmas(self) -> None:
        orphan = migrations.RunPython(lambda *_: Booking.objects.create(account_id=7, amount=1))
        with self.migration(CREATE, orphan), pytest.raises(IntegrityError, match="foreign key"):
            self.migrate()
        assert raw(RECORDED) == [(0,)]
        assert "django_session" not in connection.introspection.table_names()
        assert raw("PRAGMA foreign_keys") == [(1,)]
        assert raw("PRAGMA temp_store") == [(2,)]


class TestBackfills(MigrationTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.enterContext(mock.patch.object(backfills, "ROWS_MIN", 3))
        account = Account.objects.create(name="a")
        Booking.objects.bulk_create(Booking(account=account, amount=n) for n in range(5))

    def are_statements(self, *operations: object) -> list[bool]:
        """Run the operations, and return for each part of their entry whether it is SQL."""
        with self.migration(*operations):
            (entry,) = self.migrate()
        return [" " in part for part in entry[:-1]]

    def test_large_updates_replicate_as_sql_and_small_updates_as_rows(self) -> None:
        def change(*_: object) -> None:
            assert Booking.objects.filter(amount__gt=1).update(amount=F("amount") + 10) == 3
            assert Booking.objects.filter(amount__gt=12).update(amount=F("amount") + 10) == 2

        delete = migrations.RunSQL("delete from backend_booking where amount % 100 in (0, 12, 23);")
        assert self.are_statements(migrations.RunPython(change), delete) == [
            True,
            False,
            False,
            True,
        ]
        assert sorted(Booking.objects.values_list("amount", flat=True)) == [1, 24]

    def test_update_depending_on_more_than_the_row_replicates_as_rows(self) -> None:
        connection.connection.create_function("own", 1, abs)
        self.addCleanup(connection.close)
        changes = (
            "amount = amount + (SELECT max(amount) FROM backend_booking)",
            "amount = random() % 1000 + 5000",
            "amount = rowid",
            "amount = own(amount) + 1",
            "amount = amount + length(sqlite_version())",
            "amount = amount + 1 RETURNING id",
            "amount = 0, id = id + 100",
            "(amount, id) = (1, id + 100)",
        )
        updates = [migrations.RunSQL(f"UPDATE backend_booking SET {change}") for change in changes]
        assert self.are_statements(*updates) == [False] * 5 * len(changes)

    def test_current_time_and_function_like_columns_replicate_as_sql(self) -> None:
        raw("CREATE TABLE visit (id INTEGER PRIMARY KEY, date TEXT, sign TEXT)")
        self.addCleanup(raw, "DROP TABLE visit")
        raw("INSERT INTO visit (sign) VALUES ('a'), ('b'), ('c')")
        changes = (
            "date = sign",
            "sign = reverse(sign)",
            "sign = sign REGEXP 'a'",
            "date = STRFTIME('%Y-%m-%d %H:%M:%f', 'NOW')",
        )
        updates = [migrations.RunSQL(f"UPDATE visit SET {change}") for change in changes]
        assert self.are_statements(*updates) == [True, *[False] * 6, True]
        assert raw("SELECT count(DISTINCT date) FROM visit WHERE date > '2000'") == [(1,)]

    def test_other_large_updates_replicate_by_key_and_count_for_the_space_check(self) -> None:
        def change(*_: object) -> None:
            Booking.objects.update(amount=F("amount") + 1)
            Booking.objects.filter(account__name="a").update(amount=F("amount") * 2)
            steps = connection.replication.transaction.local.steps
            assert [bool(step.used_bytes) for step in steps] == [True, True]

        with every_change_is_large():
            assert self.are_statements(migrations.RunPython(change)) == [True, False, False]
        assert sorted(Booking.objects.values_list("amount", flat=True)) == [2, 4, 6, 8, 10]

    def test_update_of_table_with_trigger_replicates_as_rows(self) -> None:
        raw(
            "CREATE TRIGGER total AFTER UPDATE ON backend_booking "
            "BEGIN UPDATE backend_account SET balance = balance + 1; END"
        )
        self.addCleanup(raw, "DROP TRIGGER total")
        assert not any(
            self.are_statements(migrations.RunSQL("UPDATE backend_booking SET amount = 9"))
        )
        assert Account.objects.get().balance == 5


class TestFullDisk(MigrationTestCase):
    def test_insert_is_not_run_after_full_disk_rolls_back_its_trial(self) -> None:
        resource = pytest.importorskip("resource")
        limits = resource.getrlimit(resource.RLIMIT_FSIZE)
        self.addCleanup(resource.setrlimit, resource.RLIMIT_FSIZE, limits)

        def fill_disk_during_trial(sql: str) -> None:
            size = 100_000 if "raftdjango_source" in sql else limits[0]
            resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))

        Account.objects.bulk_create(Account(name=str(n)) for n in range(60))
        insert = migrations.RunSQL(
            "INSERT INTO backend_booking (account_id, amount, note) SELECT n, 0, substr(long, 1, 9)"
            " FROM (SELECT DISTINCT id + 0 AS n, hex(zeroblob(50000)) AS long FROM backend_account)"
        )
        connection.connection.set_trace_callback(fill_disk_during_trial)
        self.addCleanup(connection.close)
        said = StringIO()
        with self.migration(insert), pytest.raises(CommandError, match=r"rolled back.*disk"):
            call_command("migrate", "sessions", verbosity=0, stderr=said)
        assert "it will be retried" not in said.getvalue()
        assert raw(RECORDED) == [(0,)]
        assert not Booking.objects.exists()


class TestFork(MigrationTestCase):
    def test_a_child_does_not_undo_the_pages_that_a_migration_has_spilled(self) -> None:
        def fork_and_count(*_: object) -> None:
            if not (child := os.fork()):
                os._exit(0)
            os.waitpid(child, 0)
            assert raw("SELECT sum(length(filling)) FROM large") == [(20_000_000,)]
            assert raw("PRAGMA quick_check") == [("ok",)]
            raise ZeroDivisionError  # The rows need not be committed.

        fill = migrations.RunSQL(
            "CREATE TABLE large (id INTEGER PRIMARY KEY, filling BLOB); "
            "INSERT INTO large (id) WITH RECURSIVE n(i) AS "
            "(SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20) SELECT i FROM n; "
            "UPDATE large SET filling = zeroblob(1000000)"
        )
        with (
            mock.patch.object(backfills, "ROWS_MIN", 3),
            self.migration(fill, migrations.RunPython(fork_and_count)),
            pytest.raises(ZeroDivisionError),
        ):
            self.migrate()
