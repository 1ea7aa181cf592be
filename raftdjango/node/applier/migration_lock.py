"""Implements the migration lock, which allows only one `migrate` at a time in the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import ApplyResult, ApplyResultKind
from raftdjango.formats.system_tables.schema import LOCK
from raftdjango.node.applier.errors import Rejected

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import MigrationLock

MIGRATION_LOCK = "migration"
"""The name of the lock's row in `raftdjango_lock`."""
LOCK_LOST = "fence"
"""Conflict message for a lost migration lock. It is stored in apply results and must not change."""


def execute(cursor: sqlite3.Cursor, command: MigrationLock, time_ms: int) -> ApplyResult:
    """Acquire, renew or release the lock. An expired lock can be acquired by another holder."""
    if command.release:
        cursor.execute(
            f"DELETE FROM main.{LOCK} WHERE name = ? AND holder = ?",
            (MIGRATION_LOCK, command.holder),
        )
    elif command.renew:
        cursor.execute(
            f"UPDATE main.{LOCK} SET until_ms = ? WHERE name = ? AND holder = ?",
            (command.until_ms, MIGRATION_LOCK, command.holder),
        )
    else:
        cursor.execute(
            f"INSERT INTO main.{LOCK} (name, holder, until_ms) VALUES (?, ?, ?) ON CONFLICT (name)"
            " DO UPDATE SET holder = excluded.holder, until_ms = excluded.until_ms"
            " WHERE holder = excluded.holder OR until_ms < ?",
            (MIGRATION_LOCK, command.holder, command.until_ms, time_ms),
        )
    return ApplyResult(ApplyResultKind.APPLIED, granted=bool(cursor.rowcount))


def check_fence(cursor: sqlite3.Cursor, holder: bytes) -> None:
    """Reject a write-set from a `migrate` command that no longer holds the migration lock.

    Another `migrate` may have changed the schema in the meantime. An expired lock still counts as
    held until someone else acquires it, because no other migration can have run before then.
    """
    sql = f"SELECT holder FROM main.{LOCK} WHERE name = ?"
    if cursor.execute(sql, (MIGRATION_LOCK,)).fetchall() != [(holder,)]:
        raise Rejected(ApplyResult(ApplyResultKind.CONFLICT, message=LOCK_LOST))
