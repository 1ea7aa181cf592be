"""Has a large `QuerySet.delete()` send its condition in place of the rows that it deletes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3 import autocommit
from raftdjango.backends.sqlite3.cursor import UnexecutedResult
from raftdjango.sql.explain import Explainer
from raftdjango.sql.quoting import quote

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.capture.triggers import Capture
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.proposer import Proposer
    from raftdjango.entries import ChangeWhere

DELETED_ROWS_MIN = 500
"""A DELETE of fewer rows is executed and captured like any other statement."""
_ACTIONS_SQL = (
    "SELECT 1 FROM main.sqlite_master AS m, pragma_foreign_key_list(m.name) AS f"
    " WHERE m.type = 'table' AND f.\"table\" = ? COLLATE NOCASE AND f.on_delete != 'NO ACTION'"
)


def count_instead(
    capture: Capture, proposer: Proposer, statement: UserStatement
) -> ChangeWhere | None:
    """Answer a DELETE with the number of its rows, and return its condition as an operation.

    Return None, and leave the cursor alone, if the rows are few or if deleting them could fail.
    """
    table = autocommit.target_table(capture, statement) if capture.is_current else None
    change = None if table is None else autocommit.by_condition(capture, proposer, table, statement)
    if change is None or not capture.minds_foreign_keys():
        return None
    rows = f"FROM {quote(change.table.name)} {change.sql}"
    count = f"SELECT count(*) FROM (SELECT 1 {rows} LIMIT ?)"
    for most in (DELETED_ROWS_MIN, -1):
        ((found,),) = capture.connection.rows(count, (*change.parameters, most))
        if found < DELETED_ROWS_MIN:
            return None
    program = Explainer(capture.connection.rows, capture.guard).program(
        f"DELETE {rows}", change.parameters
    )
    checks_at_once = any(
        opcode == "FkCounter" and not deferred for _, opcode, deferred, *_ in program
    )
    if checks_at_once or capture.connection.rows(_ACTIONS_SQL, (change.table.name,)):
        return None
    statement.cursor.answer_unexecuted(UnexecutedResult(found))
    return change
