"""Copies the rows of a table, and compares every stored value with the original.

Nothing here predicts what SQLite does to a value. Each row is inserted into the real table and
read back through Django's converters. An inspection does the same, but rolls back each batch.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from contextlib import closing
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError

from raftdjango.formats.sql.quoting import quote
from raftdjango.ops.conversion.columns import Column, stored_fields
from raftdjango.ops.conversion.report import count_of, describe_error

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.ops.conversion.report import Report
    from raftdjango.ops.conversion.source import Source
    from raftdjango.ops.conversion.tables import Table
    from raftdjango.ops.conversion.target import Target

    Row = tuple[Any, ...]

VALUE_LENGTH_MAX = 80


class _Tally:
    """Counts the affected rows for each subject, and keeps the first example."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._examples: dict[str, str] = {}

    def add(self, subject: str, example: str) -> None:
        self._counts[subject] += 1
        self._examples.setdefault(subject, example)

    def describe(self, template: str) -> list[str]:
        return [
            template.format(
                subject=subject, rows=count_of(count, "row"), example=self._examples[subject]
            )
            for subject, count in self._counts.items()
        ]


class TableCopier:
    """Copies one table."""

    def __init__(self, table: Table, source: Source, target: Target) -> None:
        self._table = table
        self._source = source
        self._sqlite = target.sqlite
        fields = stored_fields(table.model)
        self._columns = [Column(field, source.connection, target.connection) for field in fields]
        self._names = [field.column for field in fields]
        self._key_indexes = [fields.index(field) for field in table.model._meta.pk_fields]
        written = [quote(field.column) for field in fields if not field.generated]
        self._insert_sql = (
            f"INSERT INTO {quote(table.target_name)} ({', '.join(written)}) "
            f"VALUES ({', '.join('?' * len(written))})"
        )
        self._changed = _Tally()
        self._rejected = _Tally()
        self._null_dates: Counter[Column] = Counter()

    def run(self, report: Report, *, keep_rows: bool) -> None:
        """Copy and compare all rows, and add the findings to the report."""
        name = self._table.source_name
        key = [self._names[index] for index in self._key_indexes]
        try:
            with closing(self._source.batches(name, self._names, key)) as batches:
                for rows in batches:
                    self._sqlite.execute("BEGIN")
                    self._verify(dict(filter(None, map(self._insert, rows))))
                    self._sqlite.execute("COMMIT" if keep_rows else "ROLLBACK")
                    report.row_count += len(rows)
                    self._count_null_dates(rows)
            report.changes += self._describe_invalid_dates()
        except DatabaseError as error:
            report.errors.append(
                f"Django cannot read the table {name} ({describe_error(error)}). Fix the cause in "
                "the source database."
            )
        report.changes += self._changed.describe(
            "{subject}: SQLite changes the value in {rows}. For example, {example}."
        )
        report.errors += self._rejected.describe(
            "{subject}: {rows} cannot be stored in SQLite and read back. For example, {example}. "
            "Change or delete the affected rows in the source database."
        )

    def _count_null_dates(self, rows: Sequence[Row]) -> None:
        for index, column in enumerate(self._columns):
            if column.is_temporal:
                self._null_dates[column] += sum(row[index] is None for row in rows)

    def _describe_invalid_dates(self) -> Iterator[str]:
        """Report the dates and times that were read as None, but are not NULL in the source.

        The drivers for MySQL and SQLite return None for a value that they cannot parse.
        """
        name = self._table.source_name
        for column, read_as_null in self._null_dates.items():
            if not read_as_null:
                continue
            nulls = self._source.count(name) - self._source.count(name, column.field.column)
            if read_as_null > nulls:
                yield (
                    f"{column.field}: an invalid date or time, such as 0000-00-00, becomes NULL "
                    f"in {count_of(read_as_null - nulls, 'row')}."
                )

    def _insert(self, row: Row) -> tuple[int | None, Row] | None:
        """Insert a row. Return its rowid and its original values, or None if it was rejected."""
        originals = []
        parameters = []
        for column, raw_value in zip(self._columns, row, strict=True):
            try:
                value = column.read_source(raw_value)
                if not column.field.generated:
                    parameters.append(column.prepare(value))
            except Exception as error:  # A field can raise any exception.
                self._reject_value(column, row, raw_value, error)
                return None
            originals.append(value)
        try:
            return self._sqlite.execute(self._insert_sql, parameters).lastrowid, tuple(originals)
        except (
            sqlite3.IntegrityError,
            sqlite3.DataError,
            sqlite3.ProgrammingError,
            OverflowError,
        ) as error:
            self._reject_row(tuple(originals), error)
            return None

    def _verify(self, originals: dict[int | None, Row]) -> None:
        sql = (
            f"SELECT _rowid_, {', '.join(map(quote, self._names))} "
            f"FROM {quote(self._table.target_name)} "
            f"WHERE _rowid_ IN ({', '.join('?' * len(originals))})"
        )
        for rowid, *raw_values in self._sqlite.execute(sql, list(originals)):
            row = originals[rowid]
            for column, original, raw_value in zip(self._columns, row, raw_values, strict=True):
                try:
                    stored = column.read_target(raw_value)
                except Exception as error:  # A field can raise any exception.
                    self._reject_value(column, row, original, error)
                    continue
                if stored != original and not column.is_equivalent(original, stored):
                    example = f"{_show(original)} ({self._key(row)}) becomes {_show(stored)}"
                    self._changed.add(str(column.field), example)

    def _reject_row(self, row: Row, error: Exception) -> None:
        """Record a failed insert, under the field that caused it if there is such a field."""
        for column, value in zip(self._columns, row, strict=True):
            if not self._is_storable(column, value):
                self._reject_value(column, row, value, error)
                return
        example = f"the row with {self._key(row)} causes {describe_error(error)}"
        self._rejected.add(self._table.model._meta.label, example)

    def _is_storable(self, column: Column, value: Any) -> bool:
        if column.field.generated:
            return True
        try:
            [(stored,)] = self._sqlite.execute("SELECT ?", [column.prepare(value)])
        except (sqlite3.Error, OverflowError):
            return False
        return stored is not None or bool(column.field.null)

    def _reject_value(self, column: Column, row: Row, value: Any, error: Exception) -> None:
        example = f"{_show(value)} ({self._key(row)}) causes {describe_error(error)}"
        self._rejected.add(str(column.field), example)

    def _key(self, row: Row) -> str:
        return ", ".join(f"{self._names[index]}={_show(row[index])}" for index in self._key_indexes)


def _show(value: object) -> str:
    if value is None:
        return "NULL"
    text = repr(value) if isinstance(value, str) else str(value)
    return text if len(text) <= VALUE_LENGTH_MAX else f"{text[:VALUE_LENGTH_MAX]}..."
