"""A migration's schema statements and `RunPython` rows are sent in order, in a single entry."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import partial

import pytest
from django.core.management import call_command
from django.db import IntegrityError, connection, migrations, models, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState
from django.test import TransactionTestCase
from django.test.utils import isolate_apps

from raftdjango.exceptions import NotReplicable, TransactionConflict
from raftdjango.formats.entries import Insert, Statement
from raftdjango.integration.checks.databases import check_models
from tests.support.backend.blind_support import overtake
from tests.support.backend.helpers import elsewhere, entries, far_key, kinds, raw
from tests.support.backend.models import Account
from tests.support.flushing import drop_tables


def test_a_check_warns_if_sqlite_renames_columns_in_the_wrong_table() -> None:
    with closing(sqlite3.connect(":memory:")) as stock:
        stock.executescript(
            'CREATE TABLE reading (id, number, doubled AS ("number" * 2)); CREATE TABLE log (id, name);'
            "ALTER TABLE log RENAME name TO who; INSERT INTO reading VALUES (1, 2)"
        )
        is_corrupt = stock.execute("SELECT doubled FROM reading").fetchall() != [(4,)]
    warned = [message.msg for message in check_models() if message.id == "raftdjango.W036"]
    assert any("Reading.doubled" in message for message in warned) == is_corrupt


class Made(migrations.Migration):
    operations = [
        migrations.CreateModel(
            "Thing",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("name", models.CharField(max_length=9)),
            ],
        ),
        migrations.RunPython(
            lambda apps, editor: [
                apps.get_model("backend", "Thing").objects.create(name=name) for name in ("a", "b")
            ],
            migrations.RunPython.noop,
        ),
        migrations.AddField("Thing", "size", models.IntegerField(default=3)),
        migrations.RunPython(
            lambda apps, editor: (
                apps.get_model("backend", "Thing").objects.filter(name="b").update(size=4)
            ),
            migrations.RunPython.noop,
        ),
        migrations.RunSQL("INSERT INTO backend_thing (name, size) VALUES ('c', 5)", ""),
    ]


def migrate(migration_class: type[migrations.Migration], *, backwards: bool = False) -> None:
    """Apply or unapply one migration, as the `migrate` command does."""
    migration = migration_class("0001_made", "backend")
    executor = MigrationExecutor(connection)
    if backwards:
        executor.unapply_migration(ProjectState(), migration)
    else:
        executor.apply_migration(ProjectState(), migration)


def make_another() -> None:
    raw("CREATE TABLE another (id INTEGER PRIMARY KEY)")


class TestMigration(TransactionTestCase):
    def tearDown(self) -> None:
        drop_tables("backend_thing", "another")
        raw("DELETE FROM django_migrations WHERE app = 'backend'")
        super().tearDown()

    def things(self) -> list[tuple[object, ...]]:
        return elsewhere(lambda: raw("SELECT name, size FROM backend_thing ORDER BY id"))

    def test_migration_sends_statements_and_rows_in_one_entry(self) -> None:
        with entries() as found:
            migrate(Made)
        assert self.things() == [("a", 3), ("b", 4), ("c", 5)]
        migration = found[0]
        names = kinds(migration)
        assert names[0] == "Statement"
        first_row = names.index("Insert")
        assert names[first_row : first_row + 2] == ["Insert", "Insert"]
        assert "Statement" in names[first_row:]
        assert names[-1] == "Insert"
        assert "Update" in names
        assert migration.foreign_keys_off

    def test_rows_copied_by_the_schema_editor_are_sent_as_a_statement(self) -> None:
        with entries() as found:
            migrate(Made)
        statements = [
            operation.sql for operation in found[0].operations if isinstance(operation, Statement)
        ]
        assert any(sql.startswith('INSERT INTO "new__backend_thing"') for sql in statements)
        inserts = [operation for operation in found[0].operations if isinstance(operation, Insert)]
        names = [insert.table.name for insert in inserts]
        assert names == ["backend_thing"] * 3 + ["django_migrations"]

    def test_failed_migration_writes_nothing(self) -> None:
        class Fails(Made):
            operations = [*Made.operations, migrations.RunPython(lambda apps, editor: 1 / 0)]

        with entries() as found, pytest.raises(ZeroDivisionError):
            migrate(Fails)
        assert not found
        assert raw("SELECT name FROM sqlite_master WHERE name = 'backend_thing'") == []
        migrate(Made)
        assert len(self.things()) == 3

    def test_a_non_atomic_migration_is_one_entry_per_statement(self) -> None:
        class Loose(migrations.Migration):
            atomic = False
            operations = [
                migrations.RunSQL(
                    "CREATE TABLE backend_thing (id INTEGER PRIMARY KEY, name, size)"
                ),
                migrations.RunSQL("INSERT INTO backend_thing VALUES (1, 'a', 1)"),
            ]

        with entries() as found:
            migrate(Loose)
        assert [kinds(write_set) for write_set in found[:2]] == [["Statement"], ["Insert"]]

    def test_broken_foreign_keys_are_found_before_proposing(self) -> None:
        class Breaks(migrations.Migration):
            operations = [
                *Made.operations[:1],
                migrations.RunSQL("INSERT INTO backend_booking VALUES (1, 1, '', 404)"),
            ]

        with entries() as found, pytest.raises(IntegrityError):
            migrate(Breaks)
        assert not found
        self.assert_as_before()

    def assert_as_before(self) -> None:
        """Assert that no atomic block is open, foreign keys are on, and others can write."""
        assert not connection.in_atomic_block
        assert raw("PRAGMA foreign_keys") == [(1,)]
        elsewhere(lambda: Account.objects.create(name="not locked out"))

    def test_migration_that_conflicts_at_commit_restores_the_connection(self) -> None:
        overtake(make_another)
        with pytest.raises(TransactionConflict, match="schema"):
            migrate(Made)
        self.assert_as_before()

    def test_the_schema_version_is_the_entrys_index(self) -> None:
        migrate(Made)
        raw("CREATE TABLE another (id INTEGER PRIMARY KEY)")
        version, index = raw("SELECT schema_version, applied_index FROM raftdjango_state")[0]
        assert version == index
        Account.objects.create(name="ada")
        assert raw("SELECT schema_version FROM raftdjango_state") == [(version,)]
        raw("DROP TABLE another")

    def test_a_block_on_an_older_schema_is_replayed(self) -> None:
        overtake(make_another)
        with transaction.atomic():
            made = [Account.objects.create(name=name) for name in ("ada", "bob")]
        assert list(Account.objects.order_by("name")) == made

    def test_a_block_fails_on_a_newer_schema_if_one_of_its_statements_does(self) -> None:
        make_another()
        overtake(lambda: raw("DROP TABLE another"))
        with pytest.raises(TransactionConflict, match="no such table"), transaction.atomic():
            Account.objects.create(name="ada")
            raw("INSERT INTO another VALUES (1)")
        assert not Account.objects.exists()

    def test_a_statement_on_an_older_schema_runs_again(self) -> None:
        client = connection.replication.client
        propose = client.propose
        Account.objects.create(name="ada")

        def late(*args: object, **kwargs: object) -> object:
            del client.propose
            client.unlock(args[0])
            elsewhere(make_another)
            return propose(*args, **kwargs)

        for write in (
            lambda: Account.objects.update(balance=models.F("balance") + 1),
            lambda: Account.objects.create(name="bob"),
            lambda: raw("UPDATE backend_account SET balance = balance + 1"),
        ):
            client.propose = late
            write()
            raw("DROP TABLE another")
        assert dict(Account.objects.values_list("name", "balance")) == {"ada": 2, "bob": 1}


class TestStatements(TransactionTestCase):
    def test_time_and_random_values_are_pinned(self) -> None:
        raw("CREATE TABLE drawn (id INTEGER PRIMARY KEY, a DEFAULT 0)")
        raw("INSERT INTO drawn (id) VALUES (1), (2)")
        sql = "CREATE TABLE copied (id INTEGER PRIMARY KEY, a, b, c)"
        copying = "INSERT INTO copied SELECT id, random(), CURRENT_TIMESTAMP, hex(randomblob(8)) FROM drawn"
        with transaction.atomic():
            raw(sql)
            with connection.replication.as_statements():
                raw(copying)
            # Later statements in the entry see the same rows as the applier will.
            rows = raw("SELECT * FROM copied ORDER BY id")
            raw("UPDATE copied SET a = a / 2 WHERE id = 1")
        assert elsewhere(lambda: raw("SELECT * FROM copied WHERE id = 2")) == [rows[1]]
        assert rows[0][1] != rows[1][1]
        for name in ("copied", "drawn"):
            raw(f"DROP TABLE {name}")

    def test_statement_that_cannot_be_pinned_is_rejected(self) -> None:
        with entries() as found, pytest.raises(NotReplicable, match="sqlite_version"):
            raw("CREATE TABLE versions AS SELECT 1 AS id, sqlite_version() AS v")
        assert not found

    def test_flush_is_sent_as_statements(self) -> None:
        *_, last = Account.objects.bulk_create([Account(name=str(n)) for n in range(50)])
        with entries() as found:
            call_command("flush", verbosity=0, interactive=False, reset_sequences=False)
        assert set(kinds(found[0])) == {"Statement"}
        assert not elsewhere(Account.objects.exists)
        assert Account.objects.create(name="first").pk == last.pk + 1

    def test_flush_resets_sequences(self) -> None:
        Account.objects.create(pk=500, name="x")
        call_command("flush", verbosity=0, interactive=False)
        assert Account.objects.create(name="first").pk == 1

    def test_sequence_can_be_set_in_raw_sql(self) -> None:
        Account.objects.create(name="x")
        key = far_key()
        raw("UPDATE sqlite_sequence SET seq = %s WHERE name = 'backend_account'", [key])
        assert Account.objects.create(name="y").pk == key + 1

    def test_analyze_and_reindex_are_sent_as_statements(self) -> None:
        """The statistics are part of the database, so they must be equal on all nodes."""
        Account.objects.create(name="a")
        self.addCleanup(raw, "DROP TABLE IF EXISTS sqlite_stat1")
        for sql in ("ANALYZE", "ANALYZE backend_account", "REINDEX", "REINDEX backend_account"):
            with entries() as found:
                raw(sql)
            assert [kinds(write_set) for write_set in found] == [["Statement"]], sql
        analyzed = {table for (table,) in raw("SELECT tbl FROM sqlite_stat1")}
        assert "backend_account" in analyzed
        assert "raftdjango_state" not in analyzed

    def test_schema_can_be_changed_and_used_in_one_transaction(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="before")
            raw("CREATE TABLE fresh (id INTEGER PRIMARY KEY, a)")
            raw("INSERT INTO fresh VALUES (1, 1)")
            raw("ALTER TABLE fresh ADD COLUMN b DEFAULT 7")
            raw("INSERT INTO fresh VALUES (2, 2, 2)")
            raw("ALTER TABLE fresh RENAME TO newer")
            raw("UPDATE newer SET a = 5 WHERE id = 1")
            savepoint = connection.savepoint()
            raw("DROP TABLE newer")
            transaction.savepoint_rollback(savepoint)
            raw("DELETE FROM newer WHERE id = 2")
            Account.objects.create(name="after")
        assert elsewhere(lambda: raw("SELECT * FROM newer")) == [(1, 5, 7)]
        assert Account.objects.count() == 2
        raw("DROP TABLE newer")


class TestQuotedName(TransactionTestCase):
    """Django keeps the quotes of a quoted `db_table`, but SQLite stores the name without them."""

    @isolate_apps("tests.support.backend")
    def test_keys_are_reserved_under_the_unquoted_table_name(self) -> None:
        class Quoted(models.Model):
            name = models.CharField(max_length=9)

            class Meta:
                app_label = "backend"
                db_table = '"backend_Quoted"'

        with connection.schema_editor() as editor:
            editor.create_model(Quoted)
        self.addCleanup(raw, 'DROP TABLE "backend_Quoted"')
        Quoted.objects.create(name="blind")
        with transaction.atomic():
            mine = Quoted.objects.create(name="mine")
            connection.replication.transaction.yield_lock()
            theirs = elsewhere(lambda: Quoted.objects.create(name="theirs"))
        assert (mine.pk, theirs.pk) == (2, 3)
        assert Quoted.objects.get(pk=2).name == "mine"


@pytest.mark.django_db(transaction=True)
@isolate_apps("tests.support.backend")
def test_many_to_many_table_is_copied_and_dropped_in_one_entry(request) -> None:
    """With several entries, a link that was added after the copy would be lost."""

    class Book(models.Model):
        class Meta:
            app_label = "backend"

    class Shelf(models.Model):
        old = models.ManyToManyField(Book, related_name="+")
        new = models.ManyToManyField(Book, related_name="+")

        class Meta:
            app_label = "backend"

    for table in ("backend_book", "backend_shelf", "backend_shelf_old", "backend_shelf_new"):
        request.addfinalizer(partial(raw, f"DROP TABLE IF EXISTS {table}"))
    with connection.schema_editor() as editor:
        editor.create_model(Book)
        editor.create_model(Shelf)
        editor.remove_field(Shelf, Shelf.new.field)
    link = (1, Shelf.objects.create().pk, Book.objects.create().pk)
    raw("INSERT INTO backend_shelf_old VALUES (%s, %s, %s)", link)
    with connection.schema_editor(atomic=False) as editor, entries() as found:
        editor.alter_field(Shelf, Shelf.old.field, Shelf.new.field)
    assert len(found) == 1
    assert raw("SELECT * FROM backend_shelf_new") == [link]
