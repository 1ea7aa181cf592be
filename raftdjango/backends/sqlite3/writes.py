"""Executes a write so that what it does can travel: as captured rows, or as the statement itself."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.capture import journal, project_triggers
from raftdjango.backends.sqlite3.capture.guard import WritesVirtualTable
from raftdjango.backends.sqlite3.cursor import storage_parameters
from raftdjango.backends.sqlite3.history import Statement
from raftdjango.backends.sqlite3.local_transaction import State
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.classify import SAVEPOINTS, Kind
from raftdjango.sql.pinning import unpinnable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.replication import Replication

OWN_SAVEPOINT = "raftdjango_statement"
LEVEL_S, POLL_S = 3.0, 0.25
"""A new cluster learns within that time which level all its nodes know."""


def check(replication: Replication, statement: Statement) -> None:
    """Refuse a statement that cannot be replicated, by its kind."""
    kind, transaction = statement.kind, replication.transaction
    if kind in {Kind.READ, Kind.WRITE}:
        return
    word = statement.sql.split(maxsplit=1)[0].upper()
    if kind is Kind.REFUSED:
        path = replication.wrapper.settings_dict["NAME"]
        way = f" Run `sqlite3 {path} VACUUM` on each machine." if word == "VACUUM" else ""
        raise NotReplicable(
            f"Not replicable: {word} would work on this machine's database file alone.{way}"
        )
    if kind is Kind.TRANSACTION:
        raise NotReplicable(
            f"Not replicable: {word} in SQL would go around replication. "
            "Use django.db.transaction (atomic(), commit(), rollback())."
        )
    if kind in SAVEPOINTS and replication.wrapper.autocommit:
        raise NotReplicable(
            "Not replicable: a savepoint outside a transaction would be a transaction of its "
            "own. Use django.db.transaction.atomic()."
        )
    if (
        kind is Kind.PRAGMA
        and transaction.is_open
        and "case_sensitive_like" in statement.sql.lower()
    ):
        raise NotReplicable(
            "Not replicable: PRAGMA case_sensitive_like inside a transaction would have other rows found by the "
            "statements before it, should they be run again. Set it outside."
        )
    if kind is Kind.SCHEMA and project_triggers.makes(statement.sql):
        if transaction.local.state is not State.WRITING:
            await_level(replication, project_triggers.LEVEL)
        if replication.client.level() < project_triggers.LEVEL:
            raise NotReplicable(
                "Not replicable yet: triggers and full-text tables need all nodes to know them, and one is "
                "of an earlier release or has not been up since the cluster was formed. Upgrade or start "
                "it, then run this again."
            )


def await_level(replication: Replication, level: int) -> None:
    """Wait a moment for a cluster that has just formed to reach this level."""
    deadline = time.monotonic() + LEVEL_S
    while replication.client.level() < level and time.monotonic() < deadline:
        time.sleep(POLL_S)
        replication.refresh()


def capture(local: LocalTransaction, statement: Statement) -> None:
    """Execute a write in the local transaction, and leave what it does in the journal."""
    if not statement.is_of_rows:
        _as_statement(local, statement)
        return
    local.capture.let_fire(statement.sql)
    try:
        local.run(statement.run)
    except WritesVirtualTable:
        _as_statement(local, statement)
        local.capture.forget_statements()  # The same text may come again.


def _as_statement(local: LocalTransaction, given: Statement) -> None:
    """Execute what travels as a statement, with the time and the random numbers that its entry will carry."""
    capture, sql = local.capture, given.sql
    if project_triggers.makes(sql) == "TRIGGER":
        sql = capture.replicable_trigger(sql)
    elif reason := unpinnable(sql) or local.connection.only_here(sql):
        raise NotReplicable(f"Not replicable: {reason}. The statement was: {sql}")
    driver_sql = given.cursor.driver_sql(sql, given.params)
    capture.let_rest()
    capture.drop_triggers()
    pins = journal.new_pins()
    done: list[Any] = []

    def each_execution() -> Iterator[Any]:
        for params in given.params:
            yield params
            done.append(params)

    params = each_execution() if given.many else given.params
    statement = Statement(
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
            journal.note_statement(capture, driver_sql, storage_parameters(params), pins)


def _run_whole(local: LocalTransaction, statement: Statement) -> None:
    """Run it, and undo it if it made a table whose rows could never be replicated.

    Not so inside `as_statements()`: on its way to another primary key the schema editor copies
    through a table that has none.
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
    with local.guard.unlocked():
        if local.connection.in_transaction:  # Else all is undone already.
            local.connection.execute(f"{verb} {OWN_SAVEPOINT}")
