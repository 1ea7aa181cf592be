"""Reads one snapshot of the source database. All vendor-specific SQL is in this module."""

from __future__ import annotations

import re
import struct
import sys
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from importlib import import_module
from itertools import chain
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, connections, transaction

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Sequence

    from django.db.backends.base.base import BaseDatabaseWrapper

BATCH_ROWS_MAX = 500
BATCH_BYTES = 4 * 1024 * 1024
"""The size that a batch aims for. It is exceeded if rows are larger than the preceding rows."""

_MYSQL_DEADLOCK = 1213
_READ_ONLY = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY"
BEGIN_SNAPSHOT = {
    "postgresql": [
        _READ_ONLY,
        "SET LOCAL statement_timeout = 0",
        "SET LOCAL idle_in_transaction_session_timeout = 0",
        # A query now fails if a row security policy would have hidden rows from it.
        "SET LOCAL row_security = off",
        # With a value below 1, the server would round floats before sending them.
        "SET LOCAL extra_float_digits = 3",
    ],
    "mysql": [
        _READ_ONLY,
        "START TRANSACTION WITH CONSISTENT SNAPSHOT",
        # With the three-byte character set "utf8", the server would send each emoji as "?".
        (
            "SET character_set_results = "
            "IF(@@character_set_results LIKE 'utf8%', 'utf8mb4', @@character_set_results)"
        ),
    ],
    "oracle": ["SET TRANSACTION READ ONLY"],
    "sqlite": [],
}
_TRIGGERS = {
    "postgresql": "SELECT DISTINCT tgname FROM pg_trigger WHERE NOT tgisinternal",
    "mysql": (
        "SELECT trigger_name FROM information_schema.triggers WHERE trigger_schema = DATABASE()"
    ),
    "sqlite": "SELECT name FROM sqlite_master WHERE type = 'trigger'",
}
_MYSQL_TABLES = "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE()"
_VERSIONED_TABLES = {"mysql": f"{_MYSQL_TABLES} AND table_type = 'SYSTEM VERSIONED'"}
_TABLES_OUTSIDE_SNAPSHOT = {"mysql": f"{_MYSQL_TABLES} AND engine <> 'InnoDB'"}
_MYSQL_COLUMNS = (
    "SELECT column_name FROM information_schema.columns "
    "WHERE table_schema = DATABASE() AND table_name = %s"
)
_SIGNED_TIME_COLUMNS = {"mysql": f"{_MYSQL_COLUMNS} AND data_type = 'time'"}
# MySQL sends only six significant digits of a FLOAT, unless the column has a fixed scale.
_ROUNDED_FLOAT_COLUMNS = {
    "mysql": f"{_MYSQL_COLUMNS} AND data_type = 'float' AND numeric_scale IS NULL"
}
_STANDALONE_SEQUENCES = {
    "postgresql": (
        "SELECT relname FROM pg_class c WHERE relkind = 'S' AND NOT EXISTS "
        "(SELECT 1 FROM pg_depend WHERE objid = c.oid AND deptype IN ('a', 'i', 'e'))"
    ),
    "mysql": f"{_MYSQL_TABLES} AND table_type = 'SEQUENCE'",
}
_HIDDEN_TABLES = {
    "postgresql": (
        "SELECT nspname || '.' || relname FROM pg_class c "
        "JOIN pg_namespace n ON n.oid = relnamespace "
        "WHERE relkind IN ('r', 'p') AND NOT relispartition AND NOT pg_table_is_visible(c.oid) "
        "AND nspname !~ '^pg_' AND nspname <> 'information_schema'"
    )
}


@contextmanager
def open_snapshot(alias: str) -> Iterator[Source]:
    """Read a database in a transaction that does not see later commits."""
    connection = connections[alias]
    if not connection.get_autocommit():
        # Otherwise atomic() would create a savepoint, which cannot have its own isolation level.
        connection.rollback()
        connection.set_autocommit(True)
    with transaction.atomic(alias, durable=True):
        with connection.cursor() as cursor:
            for statement in BEGIN_SNAPSHOT.get(connection.vendor, []):
                cursor.execute(statement)
        yield Source(connection)
        transaction.set_rollback(rollback=True, using=alias)


class Source:
    """The tables and rows of the source database."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        self._quote = connection.ops.quote_name
        with connection.cursor() as cursor:
            relations = connection.introspection.get_table_list(cursor)
        # Partitions have a type of their own. Their rows are read through the parent table.
        self.tables = {relation.name for relation in relations if relation.type == "t"}
        self.views = {relation.name for relation in relations if relation.type == "v"}
        # Django does not classify MariaDB's system-versioned tables as tables.
        self.versioned_tables = self._names(_VERSIONED_TABLES)
        self.tables.update(self.versioned_tables)

    @property
    def is_fully_supported(self) -> bool:
        """Whether this module can find the database's triggers and sequences."""
        return self.connection.vendor in _TRIGGERS

    def catalog_name(self, name: str) -> str:
        """Return a model's table or column name in the form that introspection reports."""
        name = name.strip('"`')[: self.connection.ops.max_name_length()]
        return self.connection.introspection.identifier_converter(name)

    def columns(self, table: str) -> set[str]:
        """Return the names of a table's columns."""
        with self.connection.cursor() as cursor:
            cursor.execute(f"SELECT * FROM {self._quote(table)} WHERE 1 = 0")
            return {self.catalog_name(column[0]) for column in cursor.description}

    def triggers(self) -> list[str]:
        """Return the names of the triggers."""
        return self._names(_TRIGGERS)

    def standalone_sequences(self) -> list[str]:
        """Return the names of the sequences that belong to no column."""
        return self._names(_STANDALONE_SEQUENCES)

    def hidden_tables(self) -> list[str]:
        """Return the tables in schemas outside the search path, such as a tenant's tables."""
        return self._names(_HIDDEN_TABLES)

    def tables_outside_snapshot(self) -> list[str]:
        """Return the tables in which later writes may be visible, such as MyISAM tables."""
        return self._names(_TABLES_OUTSIDE_SNAPSHOT)

    def invalid_times(self, table: str) -> Iterator[tuple[str, int, str]]:
        """Yield each TIME column with values that are not times of day, a count and an example.

        Django cannot read such a value: it either drops the sign or raises an exception.
        """
        for column in self._names(_SIGNED_TIME_COLUMNS, [table]):
            name = self._quote(column)
            [(count, example)] = self._query(
                f"SELECT COUNT(*), CAST(MIN({name}) AS CHAR) FROM {self._quote(table)} "
                f"WHERE {name} < TIME '00:00:00' OR {name} >= TIME '24:00:00'"
            )
            if count:
                yield column, count, example

    def count(self, table: str, column: str | None = None) -> int:
        """Count a table's rows, or only the rows in which `column` is not NULL."""
        counted = self._quote(column) if column else "*"
        return int(self._query(f"SELECT COUNT({counted}) FROM {self._quote(table)}")[0][0])

    def count_if_readable(self, table: str) -> int | None:
        """Count the rows of a table that may belong to another database user."""
        try:
            with self._contain_errors():
                return self.count(table)
        except DatabaseError as error:
            if _MYSQL_DEADLOCK in error.args:
                raise  # The server has ended the transaction, so the snapshot is lost.
            return None

    def last_key(self, table: str, column: str) -> int:
        """Return the last auto-increment primary key that was issued, or 0 if it is unknown."""
        vendor = self.connection.vendor
        if vendor == "postgresql":
            return self._last_postgresql_key(table, column)
        if vendor == "mysql":
            # MySQL caches the counter in information_schema, so that value may be outdated.
            definition = self._query(f"SHOW CREATE TABLE {self._quote(table)}")[0][1]
            match = re.search(r"^\).*? AUTO_INCREMENT=(\d+)", definition, re.MULTILINE)
            return int(match[1]) - 1 if match else 0
        if vendor == "sqlite":
            sql = "SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = %s"
            return int(self._query(sql, [table])[0][0])
        return 0

    def _last_postgresql_key(self, table: str, column: str) -> int:
        sql = "SELECT pg_get_serial_sequence(%s, %s)"
        [(sequence,)] = self._query(sql, [self._quote(table), self.catalog_name(column)])
        if sequence is None:
            return 0
        [(value, was_issued)] = self._query(f"SELECT last_value, is_called FROM {sequence}")
        return int(value if was_issued else value - 1)

    def batches(
        self, table: str, columns: list[str], order_by: list[str]
    ) -> Generator[Sequence[tuple[Any, ...]]]:
        """Stream a table's rows as the driver returns them, but without rounding any floats."""
        floats = self._names(_ROUNDED_FLOAT_COLUMNS, [table])
        widened = [self.catalog_name(column) in floats for column in columns]
        # The addition widens a FLOAT to a DOUBLE, which the server sends with all its digits.
        selected = ", ".join(
            f"{self._quote(column)} + 0e0" if is_widened else self._quote(column)
            for column, is_widened in zip(columns, widened, strict=True)
        )
        order = ", ".join(map(self._quote, order_by))
        with (
            self._contain_errors(),
            self.connection.wrap_database_errors,
            closing(self._streaming_cursor()) as cursor,
        ):
            cursor.execute(f"SELECT {selected} FROM {self._quote(table)} ORDER BY {order}")
            limit = 1
            while rows := cursor.fetchmany(limit):
                yield [_shorten_floats(row, widened) for row in rows] if floats else rows
                row_bytes = sum(map(_size, chain.from_iterable(rows))) // len(rows)
                limit = min(2 * limit, BATCH_ROWS_MAX, BATCH_BYTES // row_bytes + 1)

    def _contain_errors(self) -> AbstractContextManager[None]:
        """Keep the snapshot usable if a table cannot be read."""
        if self.connection.vendor == "mysql":
            # MySQL needs no savepoint for this. MariaDB rejects savepoints once the transaction
            # has read an Aria table.
            return nullcontext()
        return transaction.atomic(self.connection.alias)

    def _streaming_cursor(self) -> Any:
        if self.connection.vendor == "mysql":
            # Django's cursor for MySQL loads the whole result into memory.
            return self.connection.connection.cursor(import_module("MySQLdb").cursors.SSCursor)
        return self.connection.chunked_cursor()

    def _names(
        self, sql_by_vendor: dict[str, str], parameters: list[str] | None = None
    ) -> list[str]:
        sql = sql_by_vendor.get(self.connection.vendor)
        return sorted(name for (name,) in self._query(sql, parameters)) if sql else []

    def _query(self, sql: str, parameters: list[str] | None = None) -> list[tuple[Any, ...]]:
        with self.connection.cursor() as cursor:
            cursor.execute(sql, parameters)
            return list(cursor.fetchall())


def _shorten_floats(row: tuple[Any, ...], widened: list[bool]) -> tuple[Any, ...]:
    return tuple(
        _shorten_float(value) if is_widened and value is not None else value
        for value, is_widened in zip(row, widened, strict=True)
    )


def _shorten_float(value: float) -> float:
    """Keep only the digits that identify a single-precision float, as PostgreSQL does.

    For example, widening 19.99 gives 19.989999771118164, which this function turns back into 19.99.
    """
    for digits in (6, 7, 8):
        shortened = float(f"{value:.{digits}g}")
        if struct.pack("f", shortened) == struct.pack("f", value):
            return shortened
    return float(f"{value:.9g}")


def _size(value: object) -> int:
    # psycopg2 returns binary data as a memoryview, whose own size excludes the data.
    return sys.getsizeof(value) + (value.nbytes if type(value) is memoryview else 0)
