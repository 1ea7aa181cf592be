"""The database wrapper of a read-only alias."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from raftdjango.backends.readonly_sqlite3.creation import DatabaseCreation
from raftdjango.backends.readonly_sqlite3.replication import ReadOnlyReplication
from raftdjango.backends.sqlite3 import base
from raftdjango.backends.sqlite3.cursor import BlindResult
from raftdjango.backends.sqlite3.iterator import SpillingCursor
from raftdjango.backends.sqlite3.replication import component_overrides
from raftdjango.formats.sql.classify import SAVEPOINT_KINDS, WRITE_KINDS, StatementKind

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.cursor import ReplicatedCursor, UserStatement
    from raftdjango.backends.sqlite3.reuse import ProxyCursor
    from raftdjango.backends.sqlite3.transaction import Transaction


class DatabaseWrapper(base.DatabaseWrapper):
    """Reads the file of a replicated database that has another alias.

    A `TestCase` never commits, so a second connection would see none of the test's rows. Inside
    such a test, queries therefore run on the followed database's connection.
    """

    display_name = "SQLite (replicated, read-only)"
    creation_class = DatabaseCreation
    replication_class = ReadOnlyReplication
    replication: ReadOnlyReplication

    def replicated_cursor(self, factory: type[ProxyCursor]) -> ReplicatedCursor:
        """Return a cursor that rejects writes."""
        transaction = self._test_case_transaction()
        if transaction is None:
            return super().replicated_cursor(factory)
        followed: Any = transaction.django.wrapper
        cursor: ReplicatedCursor = followed.replicated_cursor(factory)
        cursor.execute_statement = partial(self._execute_in_test_case, transaction)
        return cursor

    def chunked_cursor(self) -> Any:
        """Return a cursor for `QuerySet.iterator()`."""
        if self._test_case_transaction() is None:
            return super().chunked_cursor()
        self.ensure_connection()
        return self._prepare_cursor(self.replicated_cursor(SpillingCursor))  # type: ignore[attr-defined]

    def _test_case_transaction(self) -> Transaction | None:
        django = self.replication.django
        if django.alias not in component_overrides:
            return None
        transaction = django.followed_transaction()
        return None if transaction is None or transaction.needs_locks else transaction

    def _execute_in_test_case(self, transaction: Transaction, statement: UserStatement) -> None:
        django = self.replication.django
        if statement.kind in WRITE_KINDS:
            django.reject()
        if statement.kind is StatementKind.PRAGMA and statement.parsed.name == "query_only":
            # This alias is always read-only, and the other alias must stay writable.
            statement.cursor.set_blind_result(BlindResult(-1, None, ("query_only",)), [(1,)])
        # This alias's `atomic()` blocks must not commit or undo the other alias's writes.
        elif statement.kind not in SAVEPOINT_KINDS and not django.is_beginning:
            transaction.execute(statement)
