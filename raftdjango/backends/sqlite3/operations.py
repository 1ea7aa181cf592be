"""Django's `DatabaseOperations` for a replicated connection, and the batches of `bulk_create()`."""

from __future__ import annotations

import sqlite3 as driver
from typing import TYPE_CHECKING, Any

from django.db.backends.sqlite3 import operations as sqlite3

from raftdjango.backends.sqlite3.blind.by_key import read_insert
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.shard_limits import automatic_keys, check_homes, homes_of
from raftdjango.conf import is_shard
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.sql.values import size_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.compiler import SQLInsertCompiler

OBJECTS_UNDER_LOCK_MAX = 1_000
"""Compiling the SQL of fewer objects takes less time than queueing for the write lock again."""


class BulkCreate:
    """Compiles all INSERTs of one `bulk_create()` before the first takes the write lock.

    Other transactions then do not wait for the compiling, and a call that is too large for one
    entry is refused before it has locked anything.
    """

    def __init__(self, objs: Sequence[Any] = ()) -> None:
        self._objs = objs
        self._made: list[tuple[Any, Any, Sequence[int]]] = []
        """The first object, SQL and `key_places` of each remaining batch, in reverse order."""

    def sql_of(self, compiler: SQLInsertCompiler, make: Callable[[], Any]) -> Any:
        """Return the SQL of the compiler's batch. `make` compiles the compiler's
        present objects."""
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
        is_alone = replication.transaction.committer.begins_implicit_block()
        if is_alone and len(objs) > OBJECTS_UNDER_LOCK_MAX:
            replication.transaction.yield_lock()  # In the mode IMMEDIATE it has the lock already.
        # Rows that are ignored, or undone by a transaction around the call, do not count.
        counts = is_alone and query.on_conflict is None
        made, size, step, most = [], 0, len(query.objs), replication.client.transaction_bytes_max
        for start in range(0, len(objs) - 1, step):  # `sql_of` compiles a single object itself.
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
    bulk = BulkCreate()

    def for_update_sql(self, *args: Any, **kwargs: Any) -> str:
        """Return no clause, since SQLite has none. The compiler locks the rows instead."""
        return ""

    def bulk_batch_size(self, fields: Any, objs: Any) -> int:
        """Return how many rows fit into one INSERT, given that each has a parameter for its key.

        This is also the only place where the backend sees all objects of a `bulk_create()` or a
        `bulk_update()`.
        """
        if is_shard(alias := self.connection.alias):
            saved = (each for each in objs if getattr(each, "pk", None) is not None)
            check_homes(homes_of(saved), alias)
        size: int = super().bulk_batch_size(fields, objs)
        self.connection.ensure_connection()
        parameters_max: int = self.connection.connection.getlimit(
            driver.SQLITE_LIMIT_VARIABLE_NUMBER
        )
        size = min(size, parameters_max // (len(fields) + 1))
        # `bulk_update()` and `delete()` call this too, with field names or with one field.
        inserts = len(fields) > 1 and not isinstance(fields[0], str)
        self.bulk = BulkCreate(objs if inserts else ())
        return size

    def sequence_reset_by_name_sql(self, style: Any, sequences: Any) -> list[str]:
        """Return the SQL that resets counters, in a shard to the start of its range."""
        alias = self.connection.alias
        if not (sequences and is_shard(alias)):
            return super().sequence_reset_by_name_sql(style, sequences)
        tables = ", ".join("'" + each["table"].replace("'", "''") + "'" for each in sequences)
        start = automatic_keys(alias).start
        return [f"UPDATE sqlite_sequence SET seq = {start} WHERE name IN ({tables});"]

    def execute_sql_flush(self, sql_list: Any) -> None:
        """Replicate a flush as its statements, so that the deleted rows need not be sent."""
        with replication_of(self.connection).as_statements():
            super().execute_sql_flush(sql_list)
