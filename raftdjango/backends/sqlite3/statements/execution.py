"""The way of a connection's statements: executed here, captured, run again, committed.

A block's statements are remembered with what the block's code was told of them.  Whenever its local
transaction is gone (taken away by the watchdog, overtaken before the first write, beaten at its place in
the log), the statements are run again on the newest view, without the code and in milliseconds.  Where
every answer is the same, the block goes on as if it had begun just now; else it has lost.

A statement outside of blocks is a block of its own whose code has been told nothing yet.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from django.db import OperationalError

from raftdjango.backends.sqlite3.capture import journal
from raftdjango.backends.sqlite3.capture.tables import quote
from raftdjango.backends.sqlite3.chunks import ComparingCursor
from raftdjango.backends.sqlite3.statements.blind import names_keys
from raftdjango.backends.sqlite3.statements.classify import (
    Kind,
    has_upsert,
    inserted_into,
    is_insert,
    savepoint_name,
)
from raftdjango.backends.sqlite3.statements.facts import ANY_TABLE
from raftdjango.backends.sqlite3.statements.sought import sought
from raftdjango.backends.sqlite3.statements.waiting import Waiting
from raftdjango.backends.sqlite3.statements.writes import Writes
from raftdjango.backends.sqlite3.transactions import commit
from raftdjango.backends.sqlite3.transactions.block import State
from raftdjango.backends.sqlite3.transactions.claims import (
    of_changes,
    of_query,
    of_write_set,
)
from raftdjango.backends.sqlite3.transactions.differences import answer_changed, row_changed
from raftdjango.backends.sqlite3.transactions.local import GaveWay, LocalTransaction
from raftdjango.backends.sqlite3.transactions.script import Answer, Protection, Statement, Step
from raftdjango.backends.sqlite3.transactions.turn import exclusive_turn
from raftdjango.backends.sqlite3.transactions.write_lock import holds_up_others
from raftdjango.client import INTERRUPTED
from raftdjango.conf import get_settings
from raftdjango.exceptions import (
    ClusterUnavailable,
    NotReplicable,
    ReplicationError,
    TransactionConflict,
)
from raftdjango.naming import row_name
from raftdjango.writeset import Claimed, ValidatedRead, Wanted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftdjango.backends.sqlite3.cursor import ReplicatedCursor
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.backends.sqlite3.transactions.block import Block
    from raftdjango.writeset import ChangeWhere, Claim, Row

ATTEMPTS_MAX = 50
EXCLUSIVE_AFTER = 5
"""Defeats after which nothing else is written until the commit is made: hot rows starve no block."""
TAKEN = "{} is taken by another transaction, and the query was not to wait for it (nowait=True)."
NEVER = -1
"""A log index before all."""
LIKE_IN_BLOCK = (
    "Not replicable: PRAGMA case_sensitive_like inside a transaction would have other rows found by the "
    "statements before it, should they be run again. Set it outside."
)
QUERY_WAIT_S, READS_ALONE_S = 1.0, 10.0
"""How long a block waits to read what others read and write; how long none does if that was in vain."""

ROWS_MIN = 500
"""So many rows have to be deleted for the statement to wait for the commit."""
NAMED_ROWS_MAX = 50_000
"""Up to so many of them are remembered, in case more rows meet its condition by then."""

_ACTIONS_SQL = (
    "SELECT 1 FROM main.sqlite_master AS m, pragma_foreign_key_list(m.name) AS f"
    " WHERE m.type = 'table' AND f.\"table\" = ? COLLATE NOCASE AND f.on_delete != 'NO ACTION'"
)
_SAVEPOINTS = frozenset({Kind.SAVEPOINT, Kind.RELEASE, Kind.ROLLBACK_TO})
_WRITES = frozenset({Kind.WRITE, Kind.SEQUENCE, Kind.SCHEMA})
_NO_ANSWERS = (ReplicationError, GaveWay)
"""Errors that say nothing of what is in the database."""


class Statements:
    """What a connection's cursors call."""

    def __init__(self, replication: Replication, transaction: LocalTransaction) -> None:
        self.replication = replication
        self.transaction = transaction
        self.writes = Writes(replication, transaction)
        self.waiting = Waiting(replication, transaction)
        self._reads_alone_until = 0.0
        self._is_committing = False
        self.as_statements = 0
        """Above 0, rows travel as the statements that write them."""

    def execute(self, cursor: ReplicatedCursor, sql: str, params: Any, *, many: bool) -> None:
        """Execute a statement."""
        as_statement = bool(self.as_statements)
        statement = Statement(cursor, sql, params, many=many, as_statement=as_statement)
        if self._is_committing and statement.kind in _WRITES:
            raise OperationalError(INTERRUPTED)
        self.transaction.check()
        self.replication.nested.settle(statement.kind)
        connection, recorder = self.transaction.connection, self.transaction.recorder
        connection.settle = None
        try:
            if recorder is None:
                self._execute(statement)
            else:
                recorder.execute(statement, self._execute)
        finally:
            if self.transaction.block.waiting and self.transaction.aborted is None:
                connection.settle = self.transaction.rerun

    def _execute(self, statement: Statement) -> None:
        kind, replication = statement.kind, self.replication
        if kind in {Kind.TRANSACTION, Kind.REFUSED}:
            self._transaction(statement)
        elif kind in _SAVEPOINTS:
            if replication.wrapper.autocommit:
                raise NotReplicable(
                    "Not replicable: a savepoint outside a transaction would be a transaction of its "
                    "own. Use django.db.transaction.atomic()."
                )
            self._in_block(statement)
        elif kind is Kind.PRAGMA and self.transaction.state is State.IDLE:
            self.transaction.run(statement.run)
        elif kind is Kind.PRAGMA or not replication.in_autocommit():
            if kind is Kind.PRAGMA and "case_sensitive_like" in statement.sql.lower():
                raise NotReplicable(LIKE_IN_BLOCK)
            self._in_block(statement)
        elif kind is Kind.READ:
            replication.freshness.before_statement()
            self.transaction.run(statement.run)
        elif replication.nested.active:
            replication.nested.autocommit(statement)
        else:
            self._alone(statement)

    def _transaction(self, statement: Statement) -> None:
        if statement.kind is Kind.TRANSACTION and self.replication.beginning:
            self.replication.begin()
            return
        word = statement.sql.split(maxsplit=1)[0].upper()
        if statement.kind is Kind.REFUSED:
            path = self.replication.wrapper.settings_dict["NAME"]
            way = f" Run `sqlite3 {path} VACUUM` on each machine." if word == "VACUUM" else ""
            raise NotReplicable(
                f"Not replicable: {word} would work on this machine's database file alone.{way}"
            )
        raise NotReplicable(
            f"Not replicable: {word} in SQL would go around replication. "
            "Use django.db.transaction (atomic(), commit(), rollback())."
        )

    # -- in a block -----------------------------------------------------------------------------

    def _in_block(self, statement: Statement) -> None:
        """Execute a statement, and remember what the block's code is told of it."""
        self.replication.ensure_begun()
        block = self.transaction.block
        if statement.kind is Kind.READ or statement.kind in _WRITES:
            self.replication.freshness.inside_block()
            block.statements += 1
            block.has_read |= statement.kind is Kind.READ
        if self.replication.nested.active:
            self._in_test(statement)
            return
        if (
            self.transaction.state is State.READING
            and not self._tells_of_rows(statement)
            and self.waiting.takes(statement)
        ):
            self._remember(statement)
            return
        # A replay may change the results of queries and executed writes, and turn an error into a conflict.
        may_catch_up = not block.has_read and (
            self.transaction.state is State.READING or block.statements == 1
        )
        if block.waiting and not self._is_beside_waiting(statement):
            self.rerun()
        try:
            self._until_done(statement, may_catch_up=may_catch_up)
        except _NO_ANSWERS:
            raise
        except Exception as error:
            if isinstance(error, sqlite3.IntegrityError):
                block.failed = True
            self._remember(statement, error)
            raise
        self._remember(statement)

    def _is_beside_waiting(self, statement: Statement) -> bool:
        """Whether a statement means the same, though some before it have not been executed."""
        if statement.kind is Kind.READ:
            return self.waiting.is_apart(statement)
        return statement.kind in _SAVEPOINTS

    def delete_at_commit(self, sql: str, params: Any, change: ChangeWhere) -> int | None:
        """Have a block's first statement, a DELETE, wait for the commit if it is of many rows: their number.

        Then it takes no lock, and the rows need not travel.  None: execute it.  Whatever the block's code does
        next has it executed first.
        """
        transaction = self.transaction
        self.replication.ensure_begun()
        block = transaction.block
        if transaction.state is not State.READING or transaction.recorder is not None:
            return None
        if not transaction.capture.is_current:
            return None
        where = f"FROM {quote(change.table.name)} {change.sql}"
        with transaction.guard.unlocked():
            count = f"SELECT count(*) FROM (SELECT 1 {where} LIMIT ?)"
            for most in (ROWS_MIN, -1):
                ((found,),) = transaction.connection.execute(count, (*change.parameters, most))
                if found < ROWS_MIN:
                    return None
            if transaction.connection.rows(_ACTIONS_SQL, (change.table.name,)):
                return None  # SQLite does not count the rows that these delete.
            key = transaction.capture.spec(change.table.name).rowid_key
            if key is not None and found <= NAMED_ROWS_MAX:
                key = f"{quote(change.table.name)}.{quote(key)}"
                named = f"SELECT group_concat({key}) {where}"
                ((keys,),) = transaction.connection.rows(named, change.parameters)
                block.rows_to_delete = f"{key} IN ({keys})"
        transaction.note_view()
        answer = Answer(None, found)
        answer.count_seen = True
        block.script.add(Step(sql, params, many=False, as_statement=False, answer=answer))
        block.waiting.append(replace(change, expected_rows=found))
        block.waiting_tables.add(ANY_TABLE)
        return int(found)

    def _narrow_delete(self, block: Block) -> None:
        """The DELETE that waited has found another number of rows: have its replay leave the new ones.

        An executed DELETE would have left them, too.
        """
        step = block.script.steps[0]
        assert isinstance(step, Step)
        head, _, condition = step.sql.partition(" WHERE ")
        sql = f"{head} WHERE {block.rows_to_delete} AND ({condition or 1})"
        block.script.steps[0] = replace(step, sql=sql)

    def _in_test(self, statement: Statement) -> None:
        """In a test's transaction, which is overtaken by none."""
        self._perform(statement)
        if self.transaction.state is State.READING:
            self._remember(statement)  # to be run again when it takes the write lock

    def _until_done(self, statement: Statement, *, may_catch_up: bool) -> None:
        """Execute it to its end, on rows that no other block works on, however often that takes."""
        transaction, block = self.transaction, self.transaction.block
        block.inserting, given = is_insert(statement.sql), statement.params
        while True:
            transaction.take_back()
            if statement.kind is Kind.READ and self._is_contended(statement.sql):
                self._claim_query(statement)
            claims: Sequence[Claim] = ()
            try:
                with transaction.in_statement():
                    if self._tells_of_rows(statement) or self.may_be_caught(statement):
                        transaction.start_writing()
                        before = transaction.capture.length()
                        self._perform(statement)
                        leased = statement.params is not given  # Keys were written into them.
                        claims = of_changes(
                            transaction.capture, before, new=block.inserting, leased=leased
                        )
                    else:
                        self._perform(statement)
            except GaveWay:
                continue
            except sqlite3.IntegrityError:
                # The row in the way may have been deleted on another node.
                if may_catch_up and self._catch_up():
                    continue
                self._accept_appeared(statement)
                raise
            for conflict in block.appeared.values():
                self._lose(conflict)
            if self._missed_its_row(statement) and self._catch_up():
                continue
            if not claims or self.claim(claims) is not None:
                return

    def _is_contended(self, sql: str) -> bool:
        contended = self.transaction.write_lock.contended
        return contended is not None and sql in contended

    def _claim_query(self, statement: Statement) -> None:
        """Have blocks that read the same and then write come one after the other."""
        if time.monotonic() < self._reads_alone_until:
            return
        transaction, block = self.transaction, self.transaction.block
        if transaction.has_lock or block.competes:
            return  # It has come too far to wait for others.
        claims = [of_query(statement.sql, statement.params)]
        # Others' writes of its rows claim no query: so it needs the newest view.
        try:
            claimed = self.replication.claims.take(claims, seen=0, timeout_s=QUERY_WAIT_S)
        except ClusterUnavailable:
            claimed = Claimed(granted=False)
        if not claimed.granted:
            # Perhaps there is no leader, and reads go on without one.
            self._reads_alone_until = time.monotonic() + READS_ALONE_S
        elif claimed.index:
            self.rerun(immediate=False)

    def _missed_its_row(self, statement: Statement) -> bool:
        """Whether a block's first write has changed no row: it may on the cluster's latest data."""
        block = self.transaction.block
        if statement.cursor.changed_rows or block.wrote or block.has_written:
            return False
        # Catching up lets others write, and what the block has read may not hold any more.
        worth_it = names_keys(statement.sql) and not self.replication.is_immediate
        return worth_it or not block.has_read

    def _catch_up(self) -> bool:
        """Replay the block on the cluster's latest data; False if it has been, or cannot be.

        Once is enough: that view is newer than the block's beginning.
        """
        block = self.transaction.block
        if block.renewed or not block.script.complete or self.transaction.aborted is not None:
            return False
        block.renewed = True
        self.renew(self.replication.refresh)
        return True

    def _accept_appeared(self, statement: Statement) -> None:
        """The INSERT has run into a row that the block had looked for in vain; all else must be as it was."""
        transaction, block = self.transaction, self.transaction.block
        if block.appeared:
            with transaction.undisturbed():
                spec = transaction.capture.spec(inserted_into(statement.sql).strip('"'))
            for number, conflict in block.appeared.items():
                step = block.script.steps[number]
                if transaction.recorder is not None or not (
                    isinstance(step, Step) and sought(step, statement, spec)
                ):
                    self._lose(conflict)
        block.accept_appeared()

    def _tells_of_rows(self, statement: Statement) -> bool:
        """Whether what the block's code is told of a write depends on what others do to the same rows."""
        if not statement.is_of_rows:
            return False
        if is_insert(statement.sql):
            return has_upsert(statement.sql) or self._looked_for_it(statement)
        return not self.replication.changes_by_key(statement.sql)

    def _looked_for_it(self, statement: Statement) -> bool:
        """Whether the block has just looked for rows of that table, and found none: `get_or_create()`."""
        for step in reversed(self.transaction.block.script.steps):
            if isinstance(step, Step) and step.kind not in _SAVEPOINTS:
                table = inserted_into(statement.sql)
                found = step.answer.result
                return (
                    step.kind is Kind.READ
                    and found is not None
                    and found.is_empty
                    and table in step.sql
                )
        return False

    def may_be_caught(self, statement: Statement) -> bool:
        """Whether it inserts one row in a savepoint, as code does that catches the error of a taken value."""
        is_one = statement.is_of_rows and not statement.many and "), (" not in statement.sql
        return bool(self.transaction.block.savepoints) and is_one and is_insert(statement.sql)

    def claim_read(self, rows: Iterable[Claim], wanted: Wanted) -> tuple[Claim, ...] | None:
        """Claim the rows that the last statement has read; those of them that other blocks keep (SKIP).

        None where others may have changed them since: read them again.
        """
        script = self.transaction.block.script
        step = script.steps.pop() if script.complete else None  # Its code has not been told yet.
        taken = self.claim(rows, wanted)
        if taken == () and step is not None:
            script.steps.append(step)
        return taken

    def claim(
        self, rows: Iterable[Claim], wanted: Wanted = Wanted.WAIT
    ) -> tuple[Claim, ...] | None:
        """Have rows of the statement under way to the block alone; None: it has another view now."""
        transaction, claims = self.transaction, self.replication.claims
        block = transaction.block
        if block.competes:
            return ()
        if transaction.state is State.READING:
            transaction.note_view()
        seen, locked = block.applied_index, transaction.has_lock
        at_once = Wanted.NOWAIT if locked and wanted is Wanted.WAIT else wanted
        claimed = claims.take(rows, seen=seen, wanted=at_once)
        if wanted is Wanted.NOWAIT and claimed.taken and not claimed.granted:
            raise OperationalError(
                TAKEN.format(row_name(claimed.taken[0].table, claimed.taken[0].values))
            )
        if not claimed.granted and not claimed.taken:
            block.competes = True  # No leader answers, or each of two would wait for the other.
        elif not claimed.granted:
            # Without the write lock, which others may need to get done.
            with transaction.lent():
                block.competes = not claims.take(rows, seen=seen).granted
            self.rerun()
            return None
        if claimed.index <= seen:
            return claimed.taken
        if transaction.state is State.READING:
            self.rerun(immediate=False)  # What it waited for is applied.
        else:
            self.renew(lambda: self.replication.freshness.come_to(claimed.index))
        return None

    def _remember(self, statement: Statement, error: Exception | None = None) -> None:
        answer = statement.cursor.answer = statement.answer(error)
        step = Step(statement.sql, statement.params, statement.many, statement.as_statement, answer)
        self.transaction.block.script.add(step)
        self.transaction.block.inserting = False  # It has run into all that it will.

    def protect(self, table: str, keys: Sequence[Row]) -> None:
        """Have rows checked at commit that the block has read for update."""
        with self.transaction.undisturbed():
            digests = self._protect(table, tuple(keys))
        if not self.replication.nested.active:
            self.transaction.block.script.add(Protection(table, tuple(keys), digests))

    def _protect(self, table: str, keys: tuple[Row, ...]) -> tuple[bytes, ...]:
        transaction = self.transaction
        digests = tuple(transaction.digest_of(table, key) for key in keys)
        for key, digest in zip(keys, digests, strict=True):
            if transaction.block.wrote:
                journal.note_read(transaction.capture, table, key, digest)
            else:
                # Not in the journal, where a savepoint might undo it: the block acts on what it read.
                spec = transaction.capture.spec(table)
                transaction.block.protected.append(ValidatedRead(spec.table, key, digest))
        return digests

    # -- one statement, the first time and again -------------------------------------------------

    def _perform(self, statement: Statement) -> None:
        """Execute it in the present transaction."""
        if statement.kind in _WRITES:
            self._write(statement)
        elif statement.kind in _SAVEPOINTS:
            self._savepoint(statement)
        else:
            self.transaction.run(statement.run)

    def _savepoint(self, statement: Statement) -> None:
        transaction, name = self.transaction, savepoint_name(statement.sql)
        if statement.kind is Kind.SAVEPOINT:
            transaction.run(statement.run)
            transaction.savepoint(name)
        elif statement.kind is Kind.ROLLBACK_TO:
            transaction.run(statement.run)
            transaction.rolled_back_to(name)
            if self.replication.nested.active:
                transaction.block.protected.clear()  # of a block of the test that is over
        elif self.replication.nested.is_outermost(name):
            self.replication.nested.commit(name, statement)
        else:
            transaction.run(statement.run)
            transaction.released(name)

    def _write(self, statement: Statement) -> None:
        transaction, nested = self.transaction, self.replication.nested
        if statement.is_of_rows and nested.keeps_rows:
            nested.keep(statement)
            return
        transaction.start_writing()
        if nested.active:
            nested.before_write()
        try:
            self.writes.capture(statement)
        except sqlite3.IntegrityError:
            transaction.block.wrote = True  # rows of an OR FAIL, perhaps
            raise
        if statement.cursor.changed_rows != 0:
            transaction.block.wrote = True

    # -- a block's statements run again ----------------------------------------------------------

    def rerun(self, *, immediate: bool = True) -> None:
        """Bring the block to where it is, on the newest view; abort it where an answer is another one."""
        transaction, block = self.transaction, self.transaction.block
        transaction.connection.settle = None
        if transaction.state is State.READING:
            transaction.note_view()
        seen_at, schema_version = block.applied_index, block.schema_version
        immediate = immediate or bool(block.waiting)
        while True:
            try:
                transaction.close()
                transaction.capture.follow_schema()
                block.begin_again()
                transaction.open(immediate=immediate)
                if not immediate:
                    transaction.note_view()
                with transaction.in_statement():
                    if block.schema_version != schema_version:
                        if block.has_written:
                            self._lose(TransactionConflict(commit.SCHEMA_CHANGED))
                        block.keys.clear()  # Their leases are void.
                        block.raw_keys_known.clear()
                        # Which tables were changed before it is forgotten with it.
                        seen_at = NEVER
                    self._repeat(block, seen_at)
            except GaveWay:
                continue
            except Exception as error:
                if transaction.aborted is None:
                    # There is no transaction any more that the block could go on in.
                    lost = error if isinstance(error, TransactionConflict) else None
                    reason = f"The transaction was lost: {error}"
                    transaction.abort(lost or TransactionConflict(reason))
                raise
            return

    def renew(self, wait: Callable[[], object]) -> None:
        """Have the block go on at the view that `wait` waits for."""
        transaction = self.transaction
        if transaction.state is State.READING:
            # The old view is kept while this waits, so that the block may go on with it after an error.
            wait()
            self.rerun(immediate=False)
        else:
            # Without the lock: what is waited for has to be applied here.
            with transaction.lent():
                wait()
            self.rerun()

    def _repeat(self, block: Block, seen_at: int) -> None:
        is_newer = block.applied_index != seen_at
        if not block.script.complete:
            self._lose(
                TransactionConflict(
                    "Other transactions came first, and this one has too many statements to run again by itself. "
                    "Split it into several."
                )
            )
        lost = None
        for number, step in enumerate(block.script.steps):
            if isinstance(step, Protection):
                digests = self._protect(step.table, step.keys)
                if digests != step.digests:
                    lost = row_changed(step, digests)  # which knows more than the query before it
            if lost is not None:
                break
            if isinstance(step, Step) and (is_newer or block.wrote or step.kind is not Kind.READ):
                lost = self._repeat_step(number, step, seen_at)
        if lost is not None:
            self._lose(lost)
        if block.alone is not None:
            self._run_alone(block)

    def _repeat_step(self, number: int, step: Step, seen_at: int) -> TransactionConflict | None:
        """Execute it again; the conflict, if the block's code would be told something else now."""
        with closing(self.replication.wrapper.replicated_cursor(ComparingCursor)) as cursor:
            again = Statement(
                cursor, step.sql, step.params, many=step.many, as_statement=step.as_statement
            )
            try:
                self._perform(again)
            except _NO_ANSWERS:
                raise
            except Exception as error:
                now = again.answer(error)
            else:
                now = again.answer()
            if step.answer.holds(now):
                step.answer.count, step.answer.key = now.count, now.key  # if its code asks later
                return None
            conflict = answer_changed(self.transaction, step, again, now, seen_at=seen_at)
        block, before = self.transaction.block, step.answer.result
        if conflict is None or self.transaction.recorder is not None:
            return conflict  # A serializable block sees one moment only.
        if block.inserting and before is not None and before.is_empty:
            block.appeared[number] = conflict
            return None
        return conflict

    def _lose(self, conflict: TransactionConflict) -> None:
        conflict.log_index = self.transaction.block.applied_index
        conflict.stale_read = True
        self.transaction.abort(conflict)
        self.transaction.check()

    # -- commit ---------------------------------------------------------------------------------

    def commit(self) -> None:
        """Commit the block; after that it is over, committed or not."""
        self.transaction.check()
        self.transaction.connection.settle = None
        block = self.transaction.block
        block.inserting = False
        try:
            self._is_committing = True
            if self.transaction.state is State.IDLE:
                return  # What still waits was proposed by a commit that was interrupted.
            if block.waiting and holds_up_others(self.replication.wrapper.alias):
                self.rerun()
            if self.transaction.state is State.WRITING or block.waiting:
                self._commit(block)
        finally:
            self._is_committing = False
            # A signal handler may have closed the connection.
            if not self.transaction.is_forgotten:
                self.transaction.roll_back()
            self.replication.claims.give_back()

    def _commit(self, block: Block) -> None:
        """Propose what the block wrote, run again for as long as others come first."""
        replication, transaction = self.replication, self.transaction
        deadline = time.monotonic() + get_settings().commit_timeout_s
        defeats, confirmed = 0, False
        with ExitStack() as turns:
            while True:
                unit = None
                if block.failure is None or block.keeps_rows:  # Else it has undone itself.
                    unit = commit.collect(replication)
                if unit is None and block.alone is None:
                    return
                failed = block.failed or block.failure is not None
                doubtful = not confirmed and (failed or unit is None)
                # Where the next block reads at once, it must not read what this one is changing.
                kept = not doubtful and (
                    replication.is_immediate or holds_up_others(replication.wrapper.alias)
                )
                with transaction.write_lock.keep() if kept else nullcontext():
                    transaction.close()
                    if doubtful:
                        # "No such row" and "constraint failed" have to be true of the cluster.
                        confirmed = True
                        if replication.refresh() != block.applied_index:
                            self.rerun()
                            continue
                    beaten = None if unit is None else commit.propose(replication, unit)
                if beaten is None:
                    return
                defeats += 1
                # One replay in any case: the pieces of a large insert may have taken all the time.
                if defeats == ATTEMPTS_MAX or (defeats > 1 and time.monotonic() > deadline):
                    raise beaten
                if defeats >= EXCLUSIVE_AFTER:
                    replication.claims.give_back()
                    turns.enter_context(exclusive_turn(replication))
                elif unit is not None:
                    seen = block.applied_index
                    replication.claims.take(of_write_set(unit.write_set), seen=seen)
                confirmed = True
                self._rerun_after(beaten)

    def _rerun_after(self, beaten: TransactionConflict) -> None:
        if self.transaction.block.rows_to_delete:
            self._narrow_delete(self.transaction.block)
        try:
            self.rerun()
        except TransactionConflict as difference:
            raise beaten from difference

    # -- outside of blocks ----------------------------------------------------------------------

    def _alone(self, statement: Statement) -> None:
        """A transaction of its own: executed again until it holds, before its code is told anything."""
        self.replication.freshness.before_statement()
        transaction = self.transaction
        transaction.begin(immediate=True)
        block = transaction.block
        block.alone = statement
        failure = None
        try:
            try:
                self._run_alone(block)
            except GaveWay:
                self.rerun()
            self._commit(block)
            failure = block.failure
        finally:
            transaction.roll_back()
            self.replication.claims.give_back()
            block.alone = block.failure = None
        if failure is not None:
            raise failure

    def _run_alone(self, block: Block) -> None:
        """Execute it; an `OR FAIL` that fails keeps the rows before the one that did."""
        assert block.alone is not None
        block.failure, block.keeps_rows = None, False
        try:
            with self.transaction.in_statement():
                block.failure = self.capture_or_fail(block.alone)
                block.keeps_rows = True
        except sqlite3.IntegrityError as error:
            block.failure = error

    def capture_or_fail(self, statement: Statement) -> sqlite3.IntegrityError | None:
        """Execute a write outside of blocks; the error of an `OR FAIL`, which keeps the rows before it."""
        try:
            self.writes.capture(statement)
        except sqlite3.IntegrityError as error:
            # Any other statement that fails undoes itself.
            if statement.many or not self.transaction.capture.entries():
                raise
            return error
        return None
