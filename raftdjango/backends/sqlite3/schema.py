"""The schema editor for migrations, which replicates DDL and table copies as SQL.

Each transaction produces one log entry, which contains these statements along with any rows
captured from `RunPython` operations.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from django.db.backends import utils
from django.db.backends.sqlite3 import schema
from django.db.transaction import atomic

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.shard_limits import auto_increment_range
from raftdjango.conf import is_shard

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import TracebackType


class DatabaseSchemaEditor(schema.DatabaseSchemaEditor):
    """Django's SQLite schema editor, adapted for a replicated connection."""

    def create_model(self, model: Any) -> None:
        """Create a table. On a shard, start the table's sequence in the shard's key range.

        Django also calls this method when it rebuilds a table.
        """
        super().create_model(model)
        alias = self.connection.alias
        if is_shard(alias) and model._meta.auto_field is not None:
            self.execute(
                "INSERT INTO sqlite_sequence (name, seq) VALUES (%s, %s)",
                (utils.strip_quotes(model._meta.db_table), auto_increment_range(alias).start),
            )

    def _remake_table(self, *args: Any, **kwargs: Any) -> None:
        """Rebuild a table. Only the SQL is replicated, because every node already has the rows."""
        with self._table_rebuild():
            super()._remake_table(*args, **kwargs)  # type: ignore[misc]

    def _alter_many_to_many(self, *args: Any, **kwargs: Any) -> None:
        """Alter a many-to-many table, replicating the statements that copy its rows as SQL."""
        with self._table_rebuild():
            super()._alter_many_to_many(*args, **kwargs)  # type: ignore[misc]

    @contextmanager
    def _table_rebuild(self) -> Iterator[None]:
        """Replicate the enclosed statements as SQL, in one transaction even if `atomic = False`.

        Without a transaction, any rows written between copying and dropping the old table would be
        lost.
        """
        connection = self.connection
        with ExitStack() as stack:
            if not self.collect_sql:
                stack.enter_context(replication_of(connection).as_statements())
                if not connection.in_atomic_block:
                    stack.enter_context(atomic(connection.alias))
            yield

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Commit the migration, and clean up if the commit fails.

        On failure, Django would leave its `atomic()` block open and foreign key checks disabled.
        This matters here because a replicated commit can fail where a local commit would not, and
        an open transaction holds the write lock.
        """
        try:
            super().__exit__(exc_type, exc_value, traceback)
        except BaseException as error:
            if self.atomic_migration and self.atomic in self.connection.atomic_blocks:
                self.atomic.__exit__(type(error), error, error.__traceback__)
            if not self.connection.in_atomic_block:
                self.connection.enable_constraint_checking()
            raise
