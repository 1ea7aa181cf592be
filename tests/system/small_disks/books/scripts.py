"""Fills the table, and changes it in each way that can need much disk space."""

import io
from functools import cache
from unittest import mock

from django.core.management import call_command
from django.core.management.color import no_style
from django.db import connection, connections, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState

from raftdjango.backends.sqlite3.replication import replication_of

ROW_BYTES = 900
CREATE = migrations.CreateModel(
    "Book",
    [
        ("id", models.BigAutoField(primary_key=True)),
        ("price", models.IntegerField()),
        ("note", models.TextField(null=True)),
        ("text", models.TextField()),
    ],
)


def _add_field(name):
    return migrations.AddField("book", name, models.IntegerField(default=0))


def _raise_prices(apps, schema_editor):
    apps.get_model("books", "Book").objects.update(price=models.F("price") + 1)


OPERATIONS = {
    "small": [migrations.AddField("book", "optional", models.IntegerField(null=True))],
    "rebuild": [_add_field("pages")],
    "three rebuilds": [_add_field(name) for name in ("width", "height", "depth")],
    "index": [migrations.AddIndex("book", models.Index(fields=["text"], name="by_text"))],
    "remove field": [migrations.RemoveField("book", "note")],
    "drop": [migrations.DeleteModel("Book")],
    "RunPython": [migrations.RunPython(_raise_prices)],
    "captured rows": [migrations.RunSQL("UPDATE books_book SET price = abs(random())")],
    "delete": [migrations.RunSQL("DELETE FROM books_book WHERE price > 1")],
    "RunSQL": [migrations.RunSQL("UPDATE books_book SET note = text")],
}
_migrations = {}


@cache
def book_model():
    state = ProjectState()
    CREATE.state_forwards("books", state)
    return state.apps.get_model("books", "Book")


def migrate(*names, database="default"):
    """Run `migrate` with one more migration for each name in `OPERATIONS`."""
    found = _migrations.setdefault(database, {"initial": [CREATE]})
    pending = found | {name: OPERATIONS[name] for name in names}

    def load_disk(loader):
        load_real_migrations(loader)
        dependencies = []
        for name, operations in pending.items():
            migration = loader.disk_migrations["books", name] = migrations.Migration(name, "books")
            migration.operations = operations
            migration.dependencies = dependencies
            dependencies = [("books", name)]

    load_real_migrations = MigrationLoader.load_disk
    with mock.patch.object(MigrationLoader, "load_disk", load_disk):
        call_command("migrate", database=database, stdout=io.StringIO())
    found.update(pending)


def migrate_both(name):
    for database in connections:
        migrate(name, database=database)


def populate(rows, database="default"):
    migrate(database=database)
    with replication_of(connections[database]).as_statements():
        for start in range(0, rows, 3000):
            connections[database].cursor().execute(
                "WITH RECURSIVE n(i) AS (SELECT %s UNION ALL SELECT i + 1 FROM n WHERE i < %s) "
                "INSERT INTO books_book SELECT i, i, 'note', printf('%%0*d', %s, i) FROM n",
                [start + 1, min(rows, start + 3000), ROW_BYTES],
            )


def _outside_migrate():
    with connection.schema_editor() as editor:
        field = models.IntegerField(default=0)
        field.set_attributes_from_name("pages")
        editor.add_field(book_model(), field)


WRITES = {
    "schema editor": _outside_migrate,
    "raw index": lambda: connection.cursor().execute("CREATE INDEX raw ON books_book (text)"),
    "raw drop column": lambda: connection.cursor().execute("ALTER TABLE books_book DROP note"),
    "flush": lambda: connection.ops.execute_sql_flush(
        connection.ops.sql_flush(no_style(), ["books_book"])
    ),
}


def change(name):
    if name in OPERATIONS:
        migrate(name)
    else:
        WRITES[name]()


def update_one():
    return book_model().objects.filter(price=1).update(note="changed")


def count():
    return book_model().objects.count()
