"""The database wrapper of a read-only alias, whose components never write or take a lock."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import connections
from django.db.backends.sqlite3 import creation

from raftdjango.backends.sqlite3 import base, modes
from raftdjango.backends.sqlite3.cursor import BlindResult
from raftdjango.backends.sqlite3.django_state import DjangoState
from raftdjango.backends.sqlite3.iterator import SpillingCursor
from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.backends.sqlite3.proposer import Proposer
from raftdjango.backends.sqlite3.read_waits import ReadWaiter
from raftdjango.backends.sqlite3.replication import Replication, component_overrides, replication_of
from raftdjango.backends.sqlite3.transaction import Transaction
from raftdjango.conf import FOLLOWS
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.classify import SAVEPOINT_KINDS, WRITE_KINDS, StatementKind

if TYPE_CHECKING:
    from typing import Never

    from raftdjango.backends.sqlite3.cursor import ReplicatedCursor, UserStatement
    from raftdjango.backends.sqlite3.reuse import ProxyCursor


class ReadOnlyState(DjangoState):
    """Presents the connection to the other components as a connection of the followed database."""

    @property
    def alias(self) -> str:
        """The key of the followed database in `DATABASES`."""
        return str(self.wrapper.settings_dict[FOLLOWS])

    @property
    def path(self) -> str:
        """The current path of the followed database, which a test runner may have changed."""
        return str(connections.settings[self.alias]["NAME"])

    def next_mode(self, name: str | None) -> modes.Mode:
        """Return the mode in which a transaction reads without the write lock."""
        return modes.Mode(modes.DEFERRED)

    def followed_transaction(self) -> Transaction | None:
        """Return this thread's open transaction on the followed database, if there is one."""
        connection = connections[self.alias]
        if connection.connection is None or not hasattr(connection, "replication"):
            return None
        transaction = replication_of(connection).transaction
        return transaction if transaction.is_open else None

    def reject(self) -> Never:
        """Raise the error for an attempt to write or to lock."""
        raise NotReplicable(
            f"The database {self.wrapper.alias!r} is a read-only alias of {self.alias!r}, so it "
            f"cannot be used to write or to lock rows. Use {self.alias!r} instead, for example by "
            "returning it from db_for_write() in your database router."
        )


class ReadOnlyProposer(Proposer):
    """Only asks the raftnode to bring the local file up to date."""

    _django: ReadOnlyState

    def propose(self, *args: Any, **kwargs: Any) -> Never:
        self._django.reject()

    def refresh(self, *args: Any, **kwargs: Any) -> int:
        """Wait for the applier, after making sure that this thread does not block it."""
        transaction = self._django.followed_transaction()
        if transaction is not None and transaction.needs_locks:
            with transaction.state.mutex:
                if transaction.local.state is LocalState.WRITING:
                    transaction.executor.close_local()  # Its next statement replays it.
        return super().refresh(*args, **kwargs)


class ReadOnlyWaiter(ReadWaiter):
    """Skips the wait while the followed database's transaction, which has waited, has the lock."""

    _django: ReadOnlyState

    def _has_proof(self, moment: float) -> bool:
        transaction = self._django.followed_transaction()
        hold = transaction.lock.hold if transaction and transaction.state.has_proof else None
        return (hold is not None and not hold.is_lost) or super()._has_proof(moment)


class ReadOnlyTransaction(Transaction):
    """Rejects writes and locks before they reach the raftnode."""

    django: ReadOnlyState

    @property
    def needs_locks(self) -> bool:
        """Always True, so that `select_for_update()` is rejected in tests too."""
        return True

    def execute(self, statement: UserStatement) -> None:
        if statement.kind in WRITE_KINDS:
            self.django.reject()
        super().execute(statement)

    def acquire_write_lock(self) -> Never:
        self.django.reject()

    def sync_schema(self) -> Never:
        """Reject `select_for_update()`, which begins with this call."""
        self.django.reject()


class ReadOnlyReplication(Replication):
    """Owns the components of one connection of a read-only alias."""

    state_class = ReadOnlyState
    proposer_class = ReadOnlyProposer
    waiter_class = ReadOnlyWaiter
    transaction_class = ReadOnlyTransaction

    django: ReadOnlyState


class DatabaseCreation(creation.DatabaseCreation):
    """Creates nothing, because the alias always opens the followed database's current file."""

    def before_connecting(self) -> None:
        """Select the file that the followed database would open."""
        django = replication_of(self.connection).django
        prepare = getattr(connections[django.alias].creation, "before_connecting", None)
        if prepare:
            prepare()
        self.connection.settings_dict["NAME"] = connections.settings[django.alias]["NAME"]

    def set_as_test_mirror(self, primary_settings_dict: dict[str, Any]) -> None:
        """Disconnect from the real database and from its raftnode."""
        super().set_as_test_mirror(primary_settings_dict)
        self._disconnect()

    def setup_worker_connection(self, _worker_id: int) -> None:
        """Disconnect, so that a parallel test process reads its own clone."""
        self._disconnect()

    def _disconnect(self) -> None:
        self.connection.close()
        replication_of(self.connection).proposer.forget_client()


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
