"""What the replicated backend does otherwise in SQL than Django's own."""

from __future__ import annotations

import sqlite3 as driver
from typing import TYPE_CHECKING, Any

from django.db.backends.sqlite3 import operations as sqlite3

from raftdjango.backends.sqlite3.blind.by_key import read_insert, size_of
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.exceptions import TransactionTooLarge

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.compiler import SQLInsertCompiler

OBJECTS_UNDER_LOCK_MAX = 1_000
"""To make the SQL of fewer takes less time than to queue for the write lock again."""


class Bulk:
    """The objects of a `bulk_create()`, and the SQL of its INSERTs.

    All of it is made before the first INSERT takes the write lock, which others wait for.  A call that is too
    large for one entry is refused then, too.
    """

    def __init__(self, objs: Sequence[Any] = ()) -> None:
        self._objs = objs
        self._made: list[tuple[Any, Any, Sequence[int]]] = []
        """Of the batches to come, the last one first: its first object, its SQL, and the places of its keys."""

    def sql_of(self, compiler: SQLInsertCompiler, make: Callable[[], Any]) -> Any:
        """The SQL for the compiler's objects, which `make` gives."""
        batch = compiler.query.objs
        if len(batch) < 2:
            return make()  # An object that is saved by itself may have changed since.
        if self._objs and batch[0] is self._objs[0]:
            objs, self._objs = self._objs, ()
            try:
                self._make_all(compiler, make, objs)
            finally:
                compiler.query.objs = batch
        if not self._made or self._made[-1][0] is not batch[0]:
            return make()
        _, sql, compiler.key_places = self._made.pop()
        return sql

    def _make_all(
        self, compiler: SQLInsertCompiler, make: Callable[[], Any], objs: Sequence[Any]
    ) -> None:
        replication, query = replication_of(compiler.connection), compiler.query
        is_alone = replication.transaction.begins_implicit_block()
        if is_alone and len(objs) > OBJECTS_UNDER_LOCK_MAX:
            replication.transaction.yield_lock()  # With IMMEDIATE it has the lock already.
        # Rows that are ignored, or undone by a transaction around the call, do not count.
        counts = is_alone and query.on_conflict is None
        made, size, step, most = [], 0, len(query.objs), replication.client.transaction_bytes_max
        for start in range(0, len(objs) - 1, step):  # Not a last batch of one.
            query.objs = objs[start : start + step]
            sql = make()
            made.append((objs[start], sql, compiler.key_places))
            size += size_of(sql[0][1]) if counts and read_insert(sql[0][0]) else 0
            if (
                size > most
                and query.get_meta().db_table.lower() not in replication.capture.project.tables
            ):
                raise TransactionTooLarge(
                    f"The first {start + len(query.objs):,} of {len(objs):,} objects come to "
                    f"more than RAFTDJANGO['TRANSACTION_BYTES_MAX'], which is {most:,}. Nothing was "
                    "written. Split them among several calls of bulk_create()."
                )
        self._made = made[::-1]


class DatabaseOperations(sqlite3.DatabaseOperations):
    """Django's operations for SQLite, for a replicated connection."""

    compiler_module = "raftdjango.backends.sqlite3.compiler"
    bulk = Bulk()

    def for_update_sql(self, *args: Any, **kwargs: Any) -> str:
        """Nothing: SQLite has no such clause.  The compiler locks the rows instead."""
        return ""

    def bulk_batch_size(self, fields: Any, objs: Any) -> int:
        """Rows in one INSERT, each with one parameter more than Django reckons with: its key.

        `bulk_create()` asks with all of its objects, which the compiler of the first INSERT wants to know.
        """
        size: int = super().bulk_batch_size(fields, objs)
        self.connection.ensure_connection()
        parameters_max: int = self.connection.connection.getlimit(
            driver.SQLITE_LIMIT_VARIABLE_NUMBER
        )
        size = min(size, parameters_max // (len(fields) + 1))
        # `bulk_update()` and `delete()` ask as well: with names, or for one column.
        inserts = len(fields) > 1 and not isinstance(fields[0], str)
        self.bulk = Bulk(objs if inserts else ())
        return size

    def execute_sql_flush(self, sql_list: Any) -> None:
        """Empty tables as one entry of statements: not every deleted row has to travel."""
        with replication_of(self.connection).as_statements():
            super().execute_sql_flush(sql_list)
