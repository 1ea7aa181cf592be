"""Adapts the applier to tests: inside the transaction of a `TestCase`, and in verify mode."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raftdjango.applier.digests import tables_digest, user_tables
from raftdjango.applier.state_machine import StateMachine
from raftdjango.applier.statements import execute_pinned
from raftdjango.entries import Statement, decode_command
from raftdjango.system_tables.errors import EnvironmentFault
from raftdjango.system_tables.schema import PREFIX

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.applier import LogEntry
    from raftdjango.entries import ApplyResult, WriteSet
    from raftdjango.sql.pinning import Pinning

_SAVEPOINT = "raftdjango_nested"


class VerificationFailed(EnvironmentFault):
    """In verify mode, the applied tables differ from those of the worker's local transaction."""


class NestedApplier:
    """Applies entries on a test's own connection, inside its open transaction. It never commits."""

    def __init__(self, connection: sqlite3.Connection, pinning: Pinning) -> None:
        """Share `connection` with the worker. `pinning` is the one that it already has."""
        self._connection = connection
        self._machine = StateMachine(
            connection,
            # The worker's guard stays the authorizer, because SQLite could not put it back.
            execute_statement=partial(execute_pinned, connection, pinning),
            after_write_set=partial(verify_digest, connection),
        )

    def apply(self, entry: LogEntry) -> ApplyResult:
        """Apply one entry that holds a command, and return its verdict."""
        if entry.command is None:
            raise ValueError("Only commands are applied in a test's transaction.")
        command, machine = decode_command(entry.command), self._machine
        # The test may have rolled back since the last entry, so nothing cached is trusted.
        machine.begin(machine.load_state(), foreign_keys_on=True)
        machine.schema.refresh()
        machine.forget_uncommitted()
        self._connection.execute(f"SAVEPOINT {_SAVEPOINT}")
        try:
            verdict = machine.apply(entry, command).result
            machine.store(entry)
            machine.recorder.drop_triggers()  # The test's own statements must not fire them.
        except BaseException:
            machine.schema.clear()
            self._connection.execute(f"ROLLBACK TO {_SAVEPOINT}")
            self._connection.execute(f"RELEASE {_SAVEPOINT}")
            raise
        self._connection.execute(f"RELEASE {_SAVEPOINT}")
        assert verdict is not None
        return verdict


def expected_digest(connection: sqlite3.Connection, write_set: WriteSet) -> bytes:
    """Return the digest of the tables that a write-set touches, after its changes were made.

    A write-set with statements may touch any table, so its digest covers all of them.
    """
    tables = [each.table.name for each in write_set.operations if not isinstance(each, Statement)]
    if len(tables) < len(write_set.operations):
        return tables_digest(connection, user_tables(connection))
    # A legacy write-set may name `raftdjango_key`, which only the applier changes.
    return tables_digest(connection, {name for name in tables if not name.startswith(PREFIX)})


def verify_digest(connection: sqlite3.Connection, write_set: WriteSet) -> None:
    """Raise `VerificationFailed` if an applied write-set carries a digest that does not match.

    Pass this function, bound to the applier's connection, as `Applier(after_write_set=...)`.
    """
    expected = write_set.expected_digest
    if expected and expected != expected_digest(connection, write_set):
        raise VerificationFailed(
            "Verify mode: the tables differ from what they were in the local transaction."
        )
