"""Executes a write locally so that it can be replicated, as its changed rows or as its SQL."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture.guard import WritesVirtualTable
from raftdjango.backends.sqlite3.capture.journal import new_pins
from raftdjango.backends.sqlite3.capture.project_triggers import replicable
from raftdjango.backends.sqlite3.cursor import UserStatement
from raftdjango.backends.sqlite3.parameters import positional
from raftdjango.backends.sqlite3.planner import Executed, Place
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.classify import Kind
from raftdjango.sql.pinning import nondeterminism_reason
from raftdjango.sql.virtual_tables import virtual_tables

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.planner import Planner

OWN_SAVEPOINT = "raftdjango_statement"


def execute_write(local: LocalTransaction, statement: UserStatement, planner: Planner) -> None:
    """Execute a write in the local transaction, and leave what it does in the journal."""
    if planner.plan(statement, Place.INSIDE) is Executed.ROWS:
        local.capture.prepare_triggers_for_capture(statement.sql)
        with suppress(WritesVirtualTable):  # Only SQLite's compiler finds that out.
            local.run(statement.run)
            return
    try:
        _as_statement(local, statement)
    finally:
        if statement.is_of_rows:
            local.capture.forget_statements()  # The guard has to see this SQL again next time.


def _as_statement(local: LocalTransaction, given: UserStatement) -> None:
    """Execute a write that is replicated as SQL, with the time and random numbers of its entry."""
    capture, sql = local.capture, given.sql
    if given.parsed.name == "TRIGGER":
        sql = replicable(local.connection, sql, virtual_tables(local.connection))
    elif reason := nondeterminism_reason(sql) or local.connection.only_here(sql):
        raise NotReplicable(f"Not replicable: {reason.removesuffix('.')}. The statement was: {sql}")
    capture.prepare_triggers_for_statement()
    capture.drop_triggers()
    local.allow_spill()
    pins = new_pins()
    done: list[Any] = []

    def each_execution() -> Iterator[Any]:
        for params in given.params:
            yield params
            done.append(params)

    params = each_execution() if given.many else given.params
    statement = UserStatement(
        given.cursor, sql, params, many=given.many, as_statement=given.as_statement
    )
    try:
        with capture.guard.as_statement(), capture.pinning.pinned(pins):
            _run_whole(local, statement)
        done += [] if given.many else [params]
    finally:
        capture.schema_changed()
        # An executemany() that fails keeps what it has done, unless SQLite has rolled everything back.
        for params in done if local.connection.in_transaction else ():
            capture.note_statement(*positional(sql, params, given.cursor.convert_query), pins)


def _run_whole(local: LocalTransaction, statement: UserStatement) -> None:
    """Run a statement, and undo it if it has created a table whose rows could not be replicated.

    The schema editor is exempt: to change a primary key, it copies through a table that has none.
    """
    if statement.kind is not Kind.SCHEMA or statement.as_statement:
        local.run(statement.run)
        return
    _own_savepoint(local, "SAVEPOINT")
    try:
        local.run(statement.run)
        local.capture.schema_changed()
        for table in local.guard.created:
            local.capture.spec(table)
    except BaseException:
        _own_savepoint(local, "ROLLBACK TO")
        raise
    finally:
        _own_savepoint(local, "RELEASE")


def _own_savepoint(local: LocalTransaction, verb: str) -> None:
    if local.connection.in_transaction:  # Otherwise SQLite has undone everything.
        local.connection.unguarded(f"{verb} {OWN_SAVEPOINT}")
