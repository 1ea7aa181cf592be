"""What the replicated backend does otherwise in SQL than Django's own."""

from __future__ import annotations

import sqlite3 as driver
from contextlib import closing
from typing import TYPE_CHECKING, Any

from django.db.backends.sqlite3 import operations as sqlite3

from raftdjango.exceptions import TransactionTooLarge

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.backends.sqlite3.base import DatabaseWrapper
    from raftdjango.backends.sqlite3.compiler import SQLInsertCompiler


class Bulk:
    """The objects of a `bulk_create()`, and the SQL of its INSERTs.

    All of it is made before the first INSERT takes the local write lock, which others wait for.  A call
    that is too large for one entry is refused then, too.
    """

    def __init__(self, objs: Sequence[Any] = ()) -> None:
        self._objs = objs
        self._made: list[tuple[Any, Any]] = []
        """Of the batches to come, the last one first: its first object, and its SQL."""

    def sql_of(self, compiler: SQLInsertCompiler) -> Any:
        """What `compiler.as_sql()` gives; None where its objects are not the next batch of these."""
        batch = compiler.query.objs
        if len(batch) < 2:
            return None  # An object that is saved by itself may have changed since.
        if self._objs and batch[0] is self._objs[0]:
            objs, self._objs = self._objs, ()
            replication, table = compiler.connection.replication, compiler.query.get_meta().db_table
            made, size, most = [], 0, replication.client.transaction_bytes_max
            for start in range(0, len(objs) - 1, len(batch)):  # Not a last batch of one.
                compiler.query.objs = objs[start : start + len(batch)]
                made.append((objs[start], compiler.as_sql()))
                size += compiler.bytes_to_commit()
                if size > most and not replication.has_triggers(table):  # These may ignore rows.
                    raise TransactionTooLarge(
                        f"The first {start + len(compiler.query.objs):,} of {len(objs):,} objects come to "
                        f"more than RAFTDJANGO['TRANSACTION_BYTES_MAX'], which is {most:,}. Nothing was "
                        "written. Split them among several calls of bulk_create()."
                    )
            compiler.query.objs = batch
            self._made = made[::-1]
        if not self._made or self._made[-1][0] is not batch[0]:
            return None
        return self._made.pop()[1]


class DatabaseOperations(sqlite3.DatabaseOperations):
    """Django's operations for SQLite, for a replicated connection."""

    compiler_module = "raftdjango.backends.sqlite3.compiler"
    connection: DatabaseWrapper
    bulk = Bulk()

    def for_update_sql(self, *args: Any, **kwargs: Any) -> str:
        """Nothing: SQLite has no such clause.  The compiler notes the rows instead."""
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

    def _quote_params_for_last_executed_query(self, params: Iterable[Any]) -> tuple[str, ...]:
        """On a connection of its own, for logs and `connection.queries`.

        On this one the watchdog of the write lock might interrupt it, and its error would take the
        place of what became of the logged statement.
        """
        with closing(driver.connect(":memory:")) as scratch:
            return tuple(scratch.execute("SELECT QUOTE(?)", (p,)).fetchone()[0] for p in params)

    def execute_sql_flush(self, sql_list: Any) -> None:
        """Empty tables as one entry of statements: not every deleted row has to travel."""
        with self.connection.replication.as_statements():
            super().execute_sql_flush(sql_list)
