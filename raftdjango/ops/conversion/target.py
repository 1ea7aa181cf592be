"""The SQLite file that receives the rows."""

from __future__ import annotations

from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from django.db.utils import ConnectionHandler

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import names, objects
from raftdjango.formats.sql.virtual_tables import virtual_tables
from raftdjango.ops.conversion.migrating import SQLITE_ENGINE
from raftdjango.ops.conversion.report import count_of
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator
    from pathlib import Path

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.ops.conversion.migrating import Schema


@contextmanager
def create_target(path: Path, schema: Schema) -> Iterator[Target]:
    """Create a private file with the schema. The caller must sync the file or delete it."""
    with unsynced.open_file(path, "xb") as file:
        file.write(schema.file_content)
    handler = ConnectionHandler({"default": {"ENGINE": SQLITE_ENGINE, "NAME": path}})
    with closing(handler["default"]) as connection:
        connection.ensure_connection()
        connection.connection.executescript(
            "PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF; PRAGMA foreign_keys = OFF;"
            "PRAGMA cache_size = -32768;"
        )
        yield Target(connection, schema.table_names)


class Target:
    """An open SQLite file with the project's schema."""

    def __init__(self, connection: BaseDatabaseWrapper, table_names: dict[str, str]) -> None:
        self.connection = connection
        self.sqlite: sqlite3.Connection = connection.connection
        self.table_names = table_names
        self.tables = set(names(self.sqlite, "table"))

    def columns(self, table: str) -> set[str]:
        """Return the names of a table's columns, including generated columns."""
        rows = self.sqlite.execute("SELECT name FROM pragma_table_xinfo(?)", [table])
        return {name for (name,) in rows}

    def count(self, table: str) -> int:
        """Count a table's rows."""
        return int(self.sqlite.execute(f"SELECT count(*) FROM {quote(table)}").fetchone()[0])

    def clear(self, table: str) -> None:
        """Delete the rows that the migrations created, and reset the auto-increment counter."""
        self.sqlite.execute(f"DELETE FROM {quote(table)}")
        if "sqlite_sequence" in self.tables:
            self.sqlite.execute("DELETE FROM sqlite_sequence WHERE name = ?", [table])

    def set_last_key(self, table: str, key: int) -> None:
        """Set a cleared table's auto-increment counter. Inserting a larger key advances it."""
        self.sqlite.execute("INSERT INTO sqlite_sequence VALUES (?, ?)", [table, key])

    @contextmanager
    def suspend_triggers(self) -> Iterator[None]:
        """Keep triggers from repeating changes that the source's rows already include.

        Triggers that refer to a virtual table stay active, because they fill a full-text index.
        """
        indexes = virtual_tables(self.sqlite)
        triggers = [
            trigger
            for trigger in objects(self.sqlite, "trigger")
            if not any(index in trigger.sql for index in indexes)
        ]
        for trigger in triggers:
            self.sqlite.execute(f"DROP TRIGGER {quote(trigger.name)}")
        yield
        for trigger in triggers:
            self.sqlite.execute(trigger.sql)

    def foreign_key_errors(self) -> Iterator[str]:
        """Describe the rows that refer to missing rows."""
        sql = 'SELECT "table", parent, count(*) FROM pragma_foreign_key_check GROUP BY 1, 2'
        for table, parent, count in self.sqlite.execute(sql):
            yield (
                f"The table {table} has {count_of(count, 'reference')} to rows that are missing "
                f"from the copy of {parent}. Fix the references in the source database, or give "
                f"{parent} a managed model if it has none."
            )
