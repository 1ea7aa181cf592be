"""Fill the tables quickly and identically on every database, and summarize their contents.

The rows that these functions add have the primary keys 1 to `count`. Rows that a case creates get
keys that differ between the systems, so a case's result must not contain them.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from django.apps import apps
from django.core.management.color import no_style
from django.db import connection
from django.db.models import Count, Model, Sum

from benchmarks.sweep.project.models import Author, Book, Reading, Tag

AUTHORS = 10
"""The number of authors among whom books and readings are divided."""
CAPTURED_ROWS_MAX = 10_000
"""Smaller tables are filled in the ordinary way, because SQL counts as a change of the schema."""


def insert(table: str, count: int, **expressions: str) -> None:
    """Insert rows with one statement. Each column is an SQL expression of the row's number `n`."""
    with _sent_as_sql_if_large(count), connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO {table} ({', '.join(expressions)}) WITH RECURSIVE numbers(n) AS "
            f"(SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count}) "
            f"SELECT {', '.join(expressions.values())} FROM numbers"
        )


def _sent_as_sql_if_large(count: int) -> AbstractContextManager[None]:
    """Save the half minute that capturing a million rows would take, as `flush` does."""
    if count <= CAPTURED_ROWS_MAX or not apps.is_installed("raftdjango"):
        return nullcontext()
    from raftdjango.backends.sqlite3.replication import replication_of

    return replication_of(connection).as_statements()


def add(model: type[Model], count: int, **expressions: str) -> None:
    """Like `insert()`, for a model with an auto-increment primary key."""
    insert(model._meta.db_table, count, id="n", **expressions)
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute(*connection.ops.sequence_reset_sql(no_style(), [model]))
            cursor.execute(f"ANALYZE {model._meta.db_table}")


def add_authors(count: int = AUTHORS) -> None:
    add(Author, count, name="'Author ' || n")


def add_tags(count: int) -> None:
    add(Tag, count, name="'Tag ' || n")


def add_books(count: int) -> None:
    """Add books and their authors."""
    add_authors()
    add(
        Book,
        count,
        author_id=f"1 + n % {AUTHORS}",
        code="'code-' || n",
        title="'The title of book ' || n",
        price="n % 50",
        stock="n % 7",
        published="'2020-01-01 12:00:00'",
    )


def add_tagged_books(count: int) -> None:
    """Add books with three tags each."""
    add_books(count)
    add_tags(3)
    add(Book.tags.through, 3 * count, book_id="(n + 2) / 3", tag_id="1 + n % 3")


def new_books(count: int) -> list[Book]:
    """Return unsaved books, with the same codes as those of `add_books()`."""
    return [
        Book(author_id=1 + n % AUTHORS, code=f"code-{n}", title=f"New book {n}", stock=n % 5)
        for n in range(1, count + 1)
    ]


def add_readings(count: int) -> None:
    """Add readings and their authors."""
    add_authors()
    add(Reading, count, author_id=f"1 + n % {AUTHORS}", value="n % 1000", note="'Reading ' || n")


def book_totals() -> dict[str, int]:
    return Book.objects.aggregate(count=Count("*"), stock=Sum("stock"))


def reading_totals() -> dict[str, int]:
    return Reading.objects.aggregate(count=Count("*"), value=Sum("value"))
