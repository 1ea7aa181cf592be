"""Scripts that migrate the `evolving` app and use its tables."""

from __future__ import annotations

import importlib
import io
import time
from pathlib import Path
from typing import Any
from unittest import mock

from django.core.management import call_command
from django.db import connection, migrations, transaction
from django.db.models import F

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.formats.entries import WriteSet, decode_command
from raftdjango.integration import migration_lease
from tests.support.waiting import wait_until
from tests.system.cluster.evolving.models import Book
from tests.system.cluster.scripts import *  # noqa: F403

SLUG = "tests.system.cluster.evolving.migrations.0002_slug"
CONVERT = "tests.system.cluster.evolving.migrations.0005_convert"


def rows(sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else []


def prepare(count: int) -> None:
    """Create the project's tables, apply only the first migration, and insert `count` books."""
    call_command("migrate", "project", run_syncdb=True, verbosity=0)
    migrate_to("zero")
    migrate_to("0001")
    with connection.cursor() as cursor:
        cursor.executemany(
            "INSERT INTO evolving_book (name, price) VALUES (%s, %s)",
            [(f"book {n}", n / 4) for n in range(count)],
        )


def start_over(count: int) -> None:
    """Drop the app's tables and migration records, and then call `prepare()`."""
    with connection.cursor() as cursor:
        tables = set(connection.introspection.table_names(cursor))
        for table in ("evolving_book_related", "evolving_book", "evolving_shelf"):
            cursor.execute(f"DROP TABLE IF EXISTS {table}")
        if "django_migrations" in tables:
            cursor.execute("DELETE FROM django_migrations WHERE app = 'evolving'")
    prepare(count)


def touch_books_until(stop_file: str) -> dict[str, Any]:
    """Update rows of the table that is being migrated until `stop_file` exists."""
    done = 0
    failed = []
    while not Path(stop_file).exists():
        try:
            with connection.cursor() as cursor:
                # The `id` column exists in every version of the table.
                cursor.execute(
                    "UPDATE evolving_book SET id = -id WHERE abs(id) % 7 = %s", [done % 7]
                )
        except Exception as error:
            failed.append(f"{type(error).__name__}: {error}")
        done += 1
    return {"done": done, "failed": failed}


def books() -> list[Any]:
    """Return the books. This requires the schema of the last migration."""
    return [
        [abs(book.pk), book.title, book.cents, book.shelf.name, book.slug.startswith(book.title)]
        for book in Book.objects.select_related("shelf").order_by("title")
    ]


def migrate_to(target: str, *options: str) -> None:
    call_command("migrate", "evolving", target, *options, verbosity=0)


def migrate_and_fail() -> None:
    """Run a migration whose Python code raises an error after it has written."""

    def fail(apps: Any, editor: Any) -> None:
        apps.get_model("evolving", "Book").objects.update(slug="the same")
        raise ZeroDivisionError("in the middle")

    migration = importlib.import_module(SLUG).Migration
    operations = list(migration.operations)
    operations[1] = type(operations[1])(fail)
    with mock.patch.object(migration, "operations", operations):
        migrate_to("0002")


@mock.patch.object(migration_lease, "LEASE_MS", 2000)
def migrate_and_hang(started_file: str) -> None:
    """Hang between two batches of the non-atomic migration."""
    module = importlib.import_module(CONVERT)

    def hang(apps: Any, editor: Any) -> None:
        book = apps.get_model("evolving", "Book")
        book.objects.filter(pk__lt=100).update(cents=F("price") * 100)
        Path(started_file).touch()
        time.sleep(3600)

    migration = module.Migration
    operations = list(migration.operations)
    operations[0] = type(operations[0])(hang)
    with mock.patch.object(migration, "operations", operations):
        migrate_to("0005")


@mock.patch.object(migration_lease, "LEASE_MS", 1000)
def migrate_rows(started_file: str, go_on_file: str) -> None:
    """Run a migration that only inserts a row, and pause it until `go_on_file` exists."""
    module = importlib.import_module(SLUG)

    def insert(apps: Any, editor: Any) -> None:
        apps.get_model("evolving", "Book").objects.create(name="bonus", price=0)
        Path(started_file).touch()
        wait_until(Path(go_on_file).exists, "the test to let it go on")

    with mock.patch.object(module.Migration, "operations", [migrations.RunPython(insert)]):
        migrate_to("0002")


def fences_of(command: str, *arguments: str) -> list[bool]:
    """Run a command, and return for each write-set whether the migration lock fences it."""
    found = []
    propose = SocketClient.propose

    def noting(client: SocketClient, proposal_id: bytes, encoded: bytes, **how: Any) -> Any:
        body = decode_command(encoded).body
        if isinstance(body, WriteSet):
            found.append(bool(body.fence))
        return propose(client, proposal_id, encoded, **how)

    with mock.patch.object(SocketClient, "propose", noting):
        call_command(command, *arguments, verbosity=0)
    return found


def said(command: str, *arguments: str) -> str:
    """Run a command and return its output."""
    stdout = io.StringIO()
    call_command(command, *arguments, stdout=stdout, no_color=True)
    return stdout.getvalue()


def execute_all(sql: str) -> None:
    """Execute the output of `sqlflush` or `sqlsequencereset` inside `atomic()`."""
    with transaction.atomic(), connection.cursor() as cursor:
        for statement in sql.split(";\n"):
            if statement.strip() and statement.strip() not in {"BEGIN", "COMMIT"}:
                cursor.execute(statement)
