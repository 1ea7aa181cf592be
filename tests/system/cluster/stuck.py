"""Scripts that application processes run for `test_stuck_entry.py`."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from django.db import OperationalError, connection
from django.db.models import Q

from tests.support.project.models import Item
from tests.system.cluster.scripts import create_item, items

__all__ = ["create_item", "items"]


def execute(*statements: str) -> None:
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


def make_table(name: str) -> str:
    """Create a table with one row, for which every node calls `REVERSE()`. Return the error."""
    check = "REVERSE(v) != v"
    try:
        with connection.schema_editor() as editor:
            editor.execute(f'CREATE TABLE "{name}" (id integer PRIMARY KEY, v CHECK ({check}))')
            editor.execute(f"INSERT INTO \"{name}\" VALUES (1, 'ab')")
    except OperationalError as error:
        return str(error)
    return ""


def has_table(name: str) -> bool:
    return name in connection.introspection.table_names()


def update_by_a_deep_condition() -> int:
    with closing(sqlite3.connect(":memory:")) as plain:
        depth_max = plain.getlimit(sqlite3.SQLITE_LIMIT_EXPR_DEPTH)
    condition = Q(*(Q(value=n) for n in range(depth_max + 500)), _connector=Q.OR)
    return Item.objects.filter(condition).update(value=0)
