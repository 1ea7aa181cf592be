"""Applier support for tests: applying entries inside a `TestCase` transaction, and verify mode."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture import negative_zeros
from raftdjango.formats.entries import Statement, decode_command
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import PREFIX
from raftdjango.node.applier.digests import project_tables, tables_digest
from raftdjango.node.applier.errors import RollbackRequired
from raftdjango.node.applier.state_machine import StateMachine
from raftdjango.node.applier.statements import execute_pinned

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import ApplyResult, Row, WriteSet
    from raftdjango.formats.sql.pinning import Pinning
    from raftdjango.node.applier import LogEntry

TERM = 1
"""The Raft term of every entry, since a test cluster never holds an election."""
_SAVEPOINT = "raftdjango_nested"


class VerificationFailed(EnvironmentFault):
    """In verify mode, the applier produced different rows than the local transaction did."""


class NestedApplier:
    """Applies entries inside the open transaction of a test's connection, without committing."""

    def __init__(self, connection: sqlite3.Connection, pinning: Pinning) -> None:
        """Create an applier that reuses the database backend's `connection` and `pinning`."""
        self._connection = connection
        self._state_machine = StateMachine(
            connection,
            # Leave the backend's authorizer installed, because SQLite provides no way to restore
            # an authorizer after it has been replaced.
            execute_statement=partial(execute_pinned, connection, pinning),
            after_write_set=partial(verify_digest, connection),
        )

    def apply(self, entry: LogEntry) -> ApplyResult:
        """Apply an entry that contains a command, and return the apply result."""
        if entry.command is None:
            raise ValueError("Only command entries can be applied inside a test's transaction.")
        command = decode_command(entry.command)
        state_machine = self._state_machine
        # The test may have rolled back since the previous entry, so discard all cached state.
        state_machine.begin(state_machine.load_state(), foreign_keys_on=True)
        state_machine.schema.refresh()
        state_machine.discard_uncommitted()
        self._connection.execute(f"SAVEPOINT {_SAVEPOINT}")
        try:
            try:
                result = state_machine.apply(entry, command).result
            except RollbackRequired as rejection:
                if not self._connection.in_transaction:
                    raise EnvironmentFault(
                        "An entry's SQL rolled back the test's transaction."
                    ) from rejection
                # The test's transaction never commits, so a savepoint is safe here.
                self._connection.execute(f"ROLLBACK TO {_SAVEPOINT}")
                state_machine.schema.clear()
                state_machine.discard_uncommitted()
                result = state_machine.apply_rejected(entry, command, rejection).result
            state_machine.store(entry)
            # The recorder's triggers must not fire for the test's own statements.
            state_machine.recorder.drop_triggers()
        except BaseException:
            state_machine.schema.clear()
            self._connection.execute(f"ROLLBACK TO {_SAVEPOINT}")
            self._connection.execute(f"RELEASE {_SAVEPOINT}")
            raise
        self._connection.execute(f"RELEASE {_SAVEPOINT}")
        assert result is not None
        return result


def expected_digest(connection: sqlite3.Connection, write_set: WriteSet) -> bytes:
    """Return a digest of the current contents of the tables that a write-set modifies.

    SQL statements can modify any table, so if the write-set contains a statement, the digest covers
    all user tables.
    """
    tables = [
        operation.table.name
        for operation in write_set.operations
        if not isinstance(operation, Statement)
    ]
    row_factory = _with_equal_zeros if negative_zeros.STORES_SIGN else None
    if len(tables) < len(write_set.operations):
        return tables_digest(connection, project_tables(connection), row_factory)
    # Skip system tables. A legacy write-set may refer to `raftdjango_key`, which is modified only
    # by the applier.
    names = {name for name in tables if not name.startswith(PREFIX)}
    return tables_digest(connection, names, row_factory)


def _with_equal_zeros(cursor: sqlite3.Cursor, row: Row) -> Row:
    """Replace each zero with the integer 0, because the nodes store a local -0.0 as 0.0 or 0."""
    return tuple(0 if value == 0 else value for value in row)


def verify_digest(connection: sqlite3.Connection, write_set: WriteSet) -> None:
    """Raise `VerificationFailed` if the tables do not match the digest in an applied write-set.

    Bind this function to the applier's connection and pass it as `Applier(after_write_set=...)`.
    """
    expected = write_set.expected_digest
    if expected and expected != expected_digest(connection, write_set):
        raise VerificationFailed(
            "Verification failed: replicating the write produced different table contents than "
            "the local transaction did."
        )
