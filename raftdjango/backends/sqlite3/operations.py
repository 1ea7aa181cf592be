"""`DatabaseOperations` for replicated connections, and batch compilation for `bulk_create()`."""

from __future__ import annotations

import sqlite3 as driver
from typing import TYPE_CHECKING, Any

from django.db import DataError
from django.db.backends.sqlite3 import operations as sqlite3

from raftdjango.backends.sqlite3 import fences
from raftdjango.backends.sqlite3.blind.by_key import parse_insert
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.shard_limits import (
    auto_increment_range,
    check_same_shard,
    shards_of_objects,
)
from raftdjango.conf import is_shard
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.formats.sql.json_depth import JSON_DEPTH_MAX, is_nested_too_deeply
from raftdjango.formats.sql.values import size_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.compiler import SQLInsertCompiler

OBJECTS_UNDER_LOCK_MAX = 1_000
"""Maximum number of objects whose SQL is compiled without yielding the write lock.

For fewer objects, compiling is faster than waiting to reacquire the lock.
"""


class BulkCreate:
    """Compiles all batches of a `bulk_create()` call before the write lock is acquired.

    This way, other transactions do not have to wait for the compilation, and a call that is too
    large for a log entry is rejected before it locks anything.
    """

    def __init__(self, objs: Sequence[Any] = ()) -> None:
        self._objs = objs
        self._batches: list[tuple[Any, Any, Sequence[int]]] = []
        """A (first object, SQL, `key_positions`) tuple per remaining batch, in reverse order."""

    def sql_for_batch(self, compiler: SQLInsertCompiler, compile_sql: Callable[[], Any]) -> Any:
        """Return the SQL for the compiler's current batch.

        Each call to `compile_sql` must compile the current contents of `compiler.query.objs`.
        """
        batch = compiler.query.objs
        if len(batch) < 2:
            # This may be a later `save()` of an object that has changed since `bulk_create()`.
            return compile_sql()
        if self._objs and batch[0] is self._objs[0]:
            objs = self._objs
            self._objs = ()
            try:
                self._compile_batches(compiler, compile_sql, objs)
            finally:
                compiler.query.objs = batch
        if not self._batches or self._batches[-1][0] is not batch[0]:
            return compile_sql()
        _, sql, compiler.key_positions = self._batches.pop()
        return sql

    def _compile_batches(
        self, compiler: SQLInsertCompiler, compile_sql: Callable[[], Any], objs: Sequence[Any]
    ) -> None:
        replication = replication_of(compiler.connection)
        query = compiler.query
        is_own_transaction = replication.transaction.router.begins_implicit_block()
        if is_own_transaction and len(objs) > OBJECTS_UNDER_LOCK_MAX:
            # In IMMEDIATE mode, the transaction already holds the write lock.
            replication.transaction.yield_lock()
        # The size cannot be predicted if rows may be skipped on conflict or rolled back by an
        # enclosing transaction.
        checks_size = is_own_transaction and query.on_conflict is None
        bytes_max = replication.client.transaction_bytes_max
        batch_size = len(query.objs)
        batches = []
        size = 0
        # A final batch of a single object is not precompiled. See `sql_for_batch()`.
        for start in range(0, len(objs) - 1, batch_size):
            query.objs = objs[start : start + batch_size]
            sql = compile_sql()
            batches.append((objs[start], sql, compiler.key_positions))
            if checks_size:
                insert_sql, params = sql[0]
                if parse_insert(insert_sql):
                    size += size_of(params)
            if (
                size > bytes_max
                and query.get_meta().db_table.lower() not in replication.capture.project.tables
            ):
                raise TransactionTooLarge(
                    f"The first {start + len(query.objs):,} of {len(objs):,} objects already "
                    f"exceed RAFTDJANGO['TRANSACTION_BYTES_MAX'] ({bytes_max:,} bytes). Nothing "
                    "was written. Split the objects across several bulk_create() calls."
                )
        self._batches = batches[::-1]


class DatabaseOperations(sqlite3.DatabaseOperations):
    """Django's SQLite operations, adapted for a replicated connection."""

    compiler_module = "raftdjango.backends.sqlite3.compiler"
    bulk = BulkCreate()

    def for_update_sql(self, *args: Any, **kwargs: Any) -> str:
        """Return an empty string, because SQLite has no FOR UPDATE. The compiler locks the rows."""
        return ""

    def bulk_batch_size(self, fields: Any, objs: Any) -> int:
        """Return the maximum rows per INSERT, allowing for one primary key parameter per row.

        This is also the only hook through which the backend receives all the objects of a
        `bulk_create()` or `bulk_update()` call.
        """
        alias = self.connection.alias
        if is_shard(alias):
            saved_objs = (obj for obj in objs if getattr(obj, "pk", None) is not None)
            check_same_shard(shards_of_objects(saved_objs), alias)
        size: int = super().bulk_batch_size(fields, objs)
        self.connection.ensure_connection()
        parameters_max: int = self.connection.connection.getlimit(
            driver.SQLITE_LIMIT_VARIABLE_NUMBER
        )
        size = min(size, parameters_max // (len(fields) + 1))
        # `bulk_update()` and `delete()` also call this method, but they pass field names or a
        # single field.
        is_bulk_create = len(fields) > 1 and not isinstance(fields[0], str)
        self.bulk = BulkCreate(objs if is_bulk_create else ())
        return size

    def sequence_reset_by_name_sql(self, style: Any, sequences: Any) -> list[str]:
        """Return SQL that resets sequences. On a shard, they restart within its key range."""
        alias = self.connection.alias
        if not (sequences and is_shard(alias)):
            return super().sequence_reset_by_name_sql(style, sequences)
        tables = ", ".join(
            "'" + sequence["table"].replace("'", "''") + "'" for sequence in sequences
        )
        start = auto_increment_range(alias).start
        return [f"UPDATE sqlite_sequence SET seq = {start} WHERE name IN ({tables});"]

    def sql_flush(self, style: Any, tables: Any, **kwargs: Any) -> list[str]:
        """Return SQL that empties tables, without taking a lock away from the caller.

        A job that resets a demo site could otherwise load no data after its `flush`.
        """
        if fences.active():
            tables = [table for table in tables if table not in fences.LOCK_TABLES]
        return super().sql_flush(style, tables, **kwargs)

    def execute_sql_flush(self, sql_list: Any) -> None:
        """Replicate a flush as SQL, so that the deleted rows do not have to be sent."""
        with replication_of(self.connection).as_statements():
            super().execute_sql_flush(sql_list)

    def adapt_json_value(self, value: Any, encoder: Any) -> str:
        """Encode a value as JSON, unless the nodes might disagree on whether it is valid."""
        text: str = super().adapt_json_value(value, encoder)
        if is_nested_too_deeply(text):
            raise DataError(
                f"A JSON value is nested more than {JSON_DEPTH_MAX:,} levels deep, which current "
                "versions of SQLite do not support. Store it in a TextField instead."
            )
        return text
