"""The schema editor of migrations. Its DDL, and the rows that it copies, are replicated as SQL.

These statements and the captured rows of `RunPython` form one entry for each transaction.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from django.db.backends import utils
from django.db.backends.sqlite3 import schema
from django.db.transaction import atomic

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.shard_limits import automatic_keys
from raftdjango.conf import is_shard

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import TracebackType


class DatabaseSchemaEditor(schema.DatabaseSchemaEditor):
    """Django's schema editor for SQLite, on a replicated connection."""

    def create_model(self, model: Any) -> None:
        """Create a table, also for a rebuild. In a shard, it counts in the shard's range."""
        super().create_model(model)
        if is_shard(alias := self.connection.alias) and model._meta.auto_field is not None:
            self.execute(
                "INSERT INTO sqlite_sequence (name, seq) VALUES (%s, %s)",
                (utils.strip_quotes(model._meta.db_table), automatic_keys(alias).start),
            )

    def _remake_table(self, *args: Any, **kwargs: Any) -> None:
        """Rebuild a table. Every node has its rows, so only the SQL that copies them is sent."""
        with self._copying():
            super()._remake_table(*args, **kwargs)  # type: ignore[misc]

    def _alter_many_to_many(self, *args: Any, **kwargs: Any) -> None:
        """Alter a many-to-many table, and replicate the copying of its rows as SQL."""
        with self._copying():
            super()._alter_many_to_many(*args, **kwargs)  # type: ignore[misc]

    @contextmanager
    def _copying(self) -> Iterator[None]:
        """Send the statements inside as SQL, and in one transaction even with `atomic = False`.

        Otherwise what the site writes between the copy and the DROP would be lost.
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
        """Commit the migration, and clean up if that fails.

        Django would leave its `atomic()` block open and foreign keys off. A replicated commit can
        fail where a local one would not, and an open transaction holds the write lock.
        """
        try:
            super().__exit__(exc_type, exc_value, traceback)
        except BaseException as error:
            if self.atomic_migration and self.atomic in self.connection.atomic_blocks:
                self.atomic.__exit__(type(error), error, error.__traceback__)
            if not self.connection.in_atomic_block:
                self.connection.enable_constraint_checking()
            raise
