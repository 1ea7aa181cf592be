"""Scripts that run many kinds of large transactions.

Each kind is a generator that prepares its rows, yields, and then runs the transaction.
"""

from __future__ import annotations

import json
import resource
import tempfile
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from django.core.management import call_command
from django.db import connection, models, transaction
from django.db.models.expressions import RawSQL
from django.db.models.functions import Repeat

from raftdjango.transaction import transaction_mode
from raftdjango.utils import memory, transaction_memory

NUMBERS = "WITH RECURSIVE n(i) AS (SELECT %s UNION ALL SELECT i + 1 FROM n WHERE i < %s)"
FILLED_BYTES = 900_000
"""Bytes that `fill()` inserts per statement. This is below the smallest limit in these tests."""


class Base(models.Model):
    class Meta:
        abstract = True
        app_label = "project"


class Tiny(Base):
    pass


class Page(Base):
    text = models.TextField(default="")
    views = models.IntegerField(default=0)


class Root(Base):
    pass


class Leaf(Base):
    root = models.ForeignKey(Root, models.CASCADE)


MODELS = (Tiny, Page, Root, Leaf)


def execute(sql: str, *parameters: Any) -> int:
    with connection.cursor() as cursor:
        return cursor.execute(sql, parameters).rowcount


def insert(model: type[Base], first: int, last: int, values: str = "") -> None:
    """Insert rows in one statement. `values` is SQL for the other columns; `i` is the key."""
    table = model._meta.db_table
    columns = f"i, {values}" if values else "i"
    execute(f"{NUMBERS} INSERT INTO {table} SELECT {columns} FROM n", first, last)


def fill(model: type[Base], rows: int, values: str = "", row_bytes: int = 0) -> None:
    step = min(100_000, FILLED_BYTES // (row_bytes + 1) or 1)
    for first in range(1, rows + 1, step):
        insert(model, first, min(first + step - 1, rows), values)


def text_of(size: int) -> str:
    return f"hex(zeroblob({size // 2})), 0"


# -- cascades ------------------------------------------------------------------------------------


def cascade(rows: int) -> Iterator[None]:
    fill(Root, 1)
    fill(Leaf, rows, "1")
    yield
    Root.objects.get().delete()


# -- many statements -----------------------------------------------------------------------------


def saves(rows: int, size: int = 100) -> Iterator[None]:
    yield
    with transaction.atomic():
        for number in range(rows):
            Page(text=str(number).ljust(size)).save()


def saves_of_one_row(rows: int, size: int = 100) -> Iterator[None]:
    fill(Page, 1, text_of(size))
    yield
    with transaction.atomic():
        for _ in range(rows):
            page = Page.objects.get()
            page.views += 1
            page.save()


def loaddata(rows: int, size: int = 100) -> Iterator[None]:
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        for key in range(1, rows + 1):
            page = {"model": "project.page", "pk": key, "fields": {"text": str(key).ljust(size)}}
            file.write(("[" if key == 1 else ",") + json.dumps(page))
        file.write("]")
        file.flush()
        yield
        call_command("loaddata", file.name, verbosity=0)


def bulk_create(rows: int, size: int = 100) -> Iterator[None]:
    yield
    with transaction.atomic():
        for first in range(0, rows, 1000):
            Page.objects.bulk_create(Page(text=str(first + n).ljust(size)) for n in range(1000))


def bulk_update(rows: int, size: int = 100) -> Iterator[None]:
    fill(Page, rows, text_of(0))
    yield
    with transaction.atomic():
        for first in range(1, rows, 100):
            pages = [Page(pk=key, text=str(key).ljust(size)) for key in range(first, first + 100)]
            Page.objects.bulk_update(pages, ["text"])


# -- one statement -------------------------------------------------------------------------------


def executemany(rows: int, size: int = 100) -> Iterator[None]:
    yield
    with transaction.atomic(), connection.cursor() as cursor:
        texts = ((str(number).ljust(size),) for number in range(rows))
        cursor.executemany("INSERT INTO project_page (text, views) VALUES (%s, 0)", texts)


def insert_select(rows: int, size: int = 100) -> Iterator[None]:
    yield
    insert(Page, 1, rows, text_of(size))


def tiny_rows(rows: int) -> Iterator[None]:
    yield
    insert(Tiny, 1, rows)


def update_texts(rows: int, size: int = 100) -> Iterator[None]:
    fill(Page, rows, text_of(0))
    yield
    with transaction.atomic():
        Page.objects.update(text="x" * size)


def delete_texts(rows: int, size: int = 100) -> Iterator[None]:
    fill(Page, rows, text_of(size), size)
    yield
    execute("DELETE FROM project_page")


# -- one value -----------------------------------------------------------------------------------

VALUES = {"text": "printf('%%.*c', {}, 'x')", "blob": "randomblob({})"}
ONE_VALUE_WRITES: dict[str, Callable[[str, int], object]] = {
    "update": lambda value, size: Page.objects.update(text=RawSQL(value, [])),
    "create": lambda value, size: Page.objects.create(text=RawSQL(value, [])),
    "Python function": lambda value, size: Page.objects.update(
        text=Repeat(models.Value("x"), size)
    ),
    "insert-select": lambda value, size: insert(Page, 2, 2, f"{value}, 0"),
    "upsert": lambda value, size: execute(
        f"INSERT INTO project_page VALUES (1, '', 0) ON CONFLICT (id) DO UPDATE SET text = {value}"
    ),
    "returning": lambda value, size: execute(
        f"UPDATE project_page SET text = {value} RETURNING text"
    ),
    "parameter": lambda value, size: execute("update project_page set text = %s", "x" * size),
    "ORM parameter": lambda value, size: Page.objects.create(text="x" * size),
}


def one_value(write: str, value_type: str, size: int, is_atomic: bool) -> Iterator[None]:
    fill(Page, 1, text_of(0))
    yield
    with transaction.atomic() if is_atomic else nullcontext():
        ONE_VALUE_WRITES[write](VALUES[value_type].format(size), size)


KINDS: dict[str, Callable[..., Iterator[None]]] = {
    kind.__name__: kind
    for kind in (
        cascade,
        saves,
        saves_of_one_row,
        loaddata,
        bulk_create,
        bulk_update,
        executemany,
        insert_select,
        tiny_rows,
        update_texts,
        delete_texts,
        one_value,
    )
}
_prepared: list[Iterator[None]] = []


# -- the scripts ---------------------------------------------------------------------------------


def prepare(kind: str, *arguments: object) -> None:
    """Recreate the tables, and insert the initial rows for this kind of transaction."""
    existing = connection.introspection.table_names()
    with connection.schema_editor() as editor:
        for model in MODELS:
            if model._meta.db_table in existing:
                editor.delete_model(model)
            editor.create_model(model)
    _prepared[:] = [KINDS[kind](*arguments)]
    next(_prepared[0])
    connection.close()


def run() -> None:
    """Run the prepared transaction without a time limit."""
    with transaction_mode("IMMEDIATE", timeout=float("inf")):
        next(_prepared.pop(), None)


def cap_memory(more_bytes: int) -> None:
    """Limit this process to its current memory use plus `more_bytes`."""
    used = _status_bytes("VmData")
    resource.setrlimit(resource.RLIMIT_DATA, (used + more_bytes, resource.RLIM_INFINITY))


def simulate_machine(total_bytes: int) -> None:
    """Make this process see a machine of this size, on which allocations never fail."""
    memory.total_memory = lambda: total_bytes
    memory.available_memory = lambda: total_bytes - _status_bytes("VmRSS")
    transaction_memory.value_bytes_max.cache_clear()


def peak_memory() -> int:
    return _status_bytes("VmHWM")


def _status_bytes(name: str) -> int:
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition(f"{name}:")[2].split()[0])


def count_rows() -> int:
    return sum(model.objects.count() for model in MODELS)
