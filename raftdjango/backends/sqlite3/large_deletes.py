"""Has a large `QuerySet.delete()` send its condition in place of the rows that it deletes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.cursor import UnexecutedResult
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import foreign_keys

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.autocommit import BlindWriter
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.entries import ChangeWhere

DELETED_ROWS_MIN = 500
"""A DELETE of fewer rows is executed and captured like any other statement."""


def count_instead(
    local: LocalTransaction, blind: BlindWriter, statement: UserStatement
) -> ChangeWhere | None:
    """Answer a DELETE with the number of its rows, and return its condition as an operation.

    Return None, and leave the cursor alone, if the rows are few or if deleting them could fail.
    """
    capture = local.capture
    change = blind.condition_of(statement) if capture.is_current else None
    if change is None or not capture.foreign_keys_enabled():
        return None
    rows = f"FROM {quote(change.table.name)} {change.sql}"
    count = f"SELECT count(*) FROM (SELECT 1 {rows} LIMIT ?)"
    for most in (DELETED_ROWS_MIN, -1):
        ((found,),) = local.connection.rows(count, (*change.parameters, most))
        if found < DELETED_ROWS_MIN:
            return None
    program = local.explainer.program(f"DELETE {rows}", change.parameters)
    checks_at_once = any(
        opcode == "FkCounter" and not deferred for _, opcode, deferred, *_ in program
    )
    children = foreign_keys(local.connection, parent=change.table.name)
    if checks_at_once or any(each.on_delete != "NO ACTION" for each in children):
        return None
    statement.cursor.answer_unexecuted(UnexecutedResult(found))
    return change
