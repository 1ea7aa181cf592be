"""SQL templates for writing rows whose values may include text that is not valid UTF-8.

In a template, `{}` stands for a value. Filling a template gives SQL for Django's cursors.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import groupby
from typing import TYPE_CHECKING, Any

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.raw_text import RawText

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.formats.sql.schema import TableDefinition

    Rows = Sequence[tuple[Any, ...]]


def quote_for_template(name: str) -> str:
    """Quote an identifier, and escape it for both `str.format()` and Django's `%s` parameters."""
    return quote(name).replace("%", "%%").replace("{", "{{").replace("}", "}}")


def column_terms(names: Sequence[str], operator: str, separator: str) -> str:
    """Return a template such as `"a" = {} AND "b" = {}`."""
    return separator.join(f"{quote_for_template(name)} {operator} {{}}" for name in names)


def write_command(verb: str, table: TableDefinition) -> str:
    """Return INSERT or UPDATE in a form that overrides the table's conflict clause.

    ON CONFLICT REPLACE could delete a row that was written after the plan was made.
    """
    return f"{verb} OR ABORT" if table.has_conflict_clause else verb


@lru_cache
def insert_template(table: TableDefinition, columns: tuple[str, ...]) -> str:
    """Return a template that inserts a row with values for these columns."""
    names = ", ".join(map(quote_for_template, columns))
    placeholders = ", ".join(["{}"] * len(columns))
    return (
        f"{write_command('INSERT', table)} INTO {quote_for_template(table.name)} ({names})"
        f" VALUES ({placeholders})"
    )


@lru_cache
def update_template(table: TableDefinition, columns: tuple[str, ...]) -> str:
    """Return a template that updates these columns of the row with a given primary key."""
    assignments = column_terms(columns, "=", ", ")
    same_key = column_terms(table.key_names, "=", " AND ")
    return (
        f"{write_command('UPDATE', table)} {quote_for_template(table.name)}"
        f" SET {assignments} WHERE {same_key}"
    )


def fill(template: str, values: Sequence[Any]) -> str:
    """Replace each `{}` with a parameter placeholder that suits its value.

    Text that is not valid UTF-8 must be bound as a blob and cast back to text.
    """
    return template.format(
        *["CAST(%s AS TEXT)" if type(value) is RawText else "%s" for value in values]
    )


def fill_for_rows(template: str, rows: Rows) -> Iterator[tuple[str, Rows]]:
    """Yield (SQL, rows) pairs for the consecutive rows that need the same SQL."""
    for _, group in groupby(rows, lambda row: [type(value) is RawText for value in row]):
        similar_rows = list(group)
        yield fill(template, similar_rows[0]), similar_rows


def unmatched_rows(cursor: Any, table: TableDefinition, columns: Sequence[str], rows: Rows) -> Rows:
    """Return those of `rows` whose values no row of the table has in these columns."""
    same_values = column_terms(columns, "IS", " AND ")
    template = f"SELECT 1 FROM {quote_for_template(table.name)} WHERE {same_values}"
    return [
        row
        for sql, group in fill_for_rows(template, rows)
        for row in group
        if not cursor.execute(sql, row).fetchall()
    ]


def execute_many(cursor: Any, template: str, rows: Rows) -> int:
    """Execute a statement once for each row, and return the total number of rows changed."""
    return sum(
        cursor.executemany(sql, group).rowcount for sql, group in fill_for_rows(template, rows)
    )
