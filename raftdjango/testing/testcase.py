"""Replication inside Django's `TestCase`, where everything happens in one transaction that never commits.

There the blocks that the test case itself opened count as "no transaction", and the release of the first
savepoint below them as the outermost commit.  Rows stay as SQLite has written them: only what cannot be
replicated is refused, and a suite takes little longer than on stock SQLite.

Where a test verifies replication or injects faults, a write goes the whole way: the journal is collected,
the savepoint is rolled back, and the applier applies the entry on the very same connection.  Production
never comes here: only the tests' client can do this.
"""

from __future__ import annotations

from sqlite3 import IntegrityError
from time import monotonic
from typing import TYPE_CHECKING, Any

from raftdjango import entries as writeset
from raftdjango.backends.sqlite3 import commit
from raftdjango.backends.sqlite3.local_transaction import State
from raftdjango.backends.sqlite3.writes import capture
from raftdjango.client.own_writes import note_commit
from raftdjango.exceptions import CommitUncertain, TransactionConflict
from raftdjango.sql.classify import Kind

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.history import Statement
    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.client import Outcome

SAVEPOINT = "raftdjango_nested"


class Nested:
    """The test case's blocks of one connection, and what is captured below them."""

    def __init__(self, replication: Replication) -> None:
        self.replication = replication
        self._owner: Any = None
        """The `atomic(savepoint=False)` block for which a savepoint of our own is open."""
        self._kept_rows = False
        """Whether the block has rows that the journal does not know."""

    def reset(self) -> None:
        """The transaction is over, or there is a new connection."""
        self._owner = None
        self._kept_rows = False

    @property
    def active(self) -> bool:
        """Whether the connection is inside a test case's own atomic blocks."""
        blocks = self.replication.wrapper.atomic_blocks
        return bool(blocks) and getattr(blocks[0], "_from_testcase", False)

    @property
    def keeps_rows(self) -> bool:
        """Whether rows stay as SQLite writes them now, uncaptured."""
        return self.active and not self.replication.client.goes_whole_way  # type: ignore[attr-defined]

    def _own_blocks(self) -> int:
        """How many of the atomic blocks, from the outside, are the test case's."""
        count = 0
        for block in self.replication.wrapper.atomic_blocks:
            if not getattr(block, "_from_testcase", False):
                break
            count += 1
        return count

    def outermost(self) -> str | None:
        """The savepoint that stands for the transaction; None where none is open."""
        mine = {
            str(name).lower()
            for name in self.replication.wrapper.savepoint_ids[: max(0, self._own_blocks() - 1)]
        }
        for name in self.replication.transaction.block.savepoints:
            if name not in mine:
                return name
        return None

    def is_outermost(self, name: str) -> bool:
        """Whether releasing this savepoint stands for the commit."""
        return self.active and name == self.outermost()

    def in_autocommit(self) -> bool:
        """Whether a statement now would be a transaction of its own."""
        wrapper = self.replication.wrapper
        return (
            self.active
            and len(wrapper.atomic_blocks) == self._own_blocks()
            and self.outermost() is None
        )

    def takes_write(self, statement: Statement) -> bool:
        """Run a write whose rows stay, and return True; or make ready to capture it."""
        if statement.is_of_rows and self.keeps_rows:
            self._keep(statement)
            return True
        self.replication.transaction.start_writing()
        self.replication.capture.forget_statements()
        if self.outermost() is None:  # A block without a savepoint gets one, to be undone to.
            self._savepoint(Kind.SAVEPOINT, SAVEPOINT)
            self._owner = self.replication.wrapper.atomic_blocks[self._own_blocks()]
        return False

    def _savepoint(self, kind: Kind, name: str) -> None:
        if self.replication.capture.connection.in_transaction:  # Else SQLite has undone everything.
            self.replication.capture.connection.execute(f'{kind.value} "{name}"')
            self.replication.transaction.note_savepoint(kind, name)

    def settle(self, kind: Kind | None = None) -> None:
        """Commit what a block without a savepoint wrote, once that block is over.

        Nothing tells of its end, so it is done by whatever comes next.
        """
        if self._owner is None or self._owner in self.replication.wrapper.atomic_blocks:
            return
        self._owner = None
        if kind is Kind.ROLLBACK_TO:
            return
        try:
            self.commit(SAVEPOINT, None)
        except BaseException:
            # No caller rolls back.
            self._savepoint(Kind.ROLLBACK_TO, SAVEPOINT)
            self._savepoint(Kind.RELEASE, SAVEPOINT)
            raise

    def _keep(self, statement: Statement) -> None:
        self.replication.transaction.start_writing()
        local = self.replication.transaction.local
        local.capture.let_fire(statement.sql)
        with local.guard.uncaptured():
            local.run(statement.run)
        if local.capture.installed:
            # At once: a commit that fails would undo it.
            local.capture.clear()
        self._kept_rows = True

    def autocommit(self, statement: Statement) -> None:
        """Run a statement as a transaction of its own; again, as in production, when it has lost."""
        if self.keeps_rows and statement.is_of_rows:
            self._keep(statement)
            self._note_kept()
            return
        for _ in range(commit.ATTEMPTS_MAX - 1):
            try:
                failure = self._autocommit_once(statement)
                break
            except TransactionConflict:
                continue  # Injected, so there is no other transaction to wait for.
        else:
            failure = self._autocommit_once(statement)
        if failure is not None:
            raise failure

    def _autocommit_once(self, statement: Statement) -> IntegrityError | None:
        transaction, failure = self.replication.transaction, None
        transaction.start_writing()
        self.replication.capture.forget_statements()
        self._savepoint(Kind.SAVEPOINT, SAVEPOINT)
        try:
            try:
                capture(transaction.local, statement)
            except IntegrityError as error:
                failure = error  # `OR FAIL` and `executemany()` keep the rows before it.
            self._apply(SAVEPOINT)
        except BaseException:
            self._savepoint(Kind.ROLLBACK_TO, SAVEPOINT)
            raise
        finally:
            self._savepoint(Kind.RELEASE, SAVEPOINT)
        return failure

    def commit(self, name: str, statement: Statement | None) -> None:
        """The outermost commit; on failure the savepoint stays open for the caller to roll back."""
        self._apply(name)
        if statement is None:
            self._savepoint(Kind.RELEASE, name)
        else:
            self.replication.transaction.local.run(statement.run)
            self.replication.transaction.note_savepoint(Kind.RELEASE, name)

    def _note_kept(self) -> None:
        """A transaction whose rows stay is over."""
        replication = self.replication
        self._kept_rows = False
        if self.keeps_rows:
            note_commit()
            replication.freshness.wrote(replication.transaction.block.snapshot.index, monotonic())
            replication.commits += 1
            return
        # A fault was injected since it began: the next commit is to meet it.
        version = replication.transaction.local.snapshot().schema_version
        if (beaten := commit.propose(replication, writeset.WriteSet(version, ()))) is not None:
            raise beaten

    def _apply(self, name: str) -> None:
        replication, transaction = self.replication, self.replication.transaction
        if self._kept_rows:
            self._note_kept()
            return
        if transaction.local.state is not State.WRITING or not replication.capture.length():
            return  # Nothing has been written.
        # As of the test's transaction, in which earlier entries were applied already.
        transaction.block.snapshot = transaction.local.snapshot()
        write_set = commit.collect(replication, replication.capture.read_journal())
        self._savepoint(Kind.ROLLBACK_TO, name)
        if write_set is None:
            return
        if writeset.Statement in map(type, write_set.operations):
            replication.capture.drop_triggers()
        try:
            if (beaten := commit.propose(replication, write_set)) is not None:
                raise beaten
        except CommitUncertain:
            # Injected.  What was made stays, also if Django rolls back to this savepoint now.
            self._savepoint(Kind.RELEASE, name)
            self._savepoint(Kind.SAVEPOINT, name)
            raise

    def propose(self, command: bytes) -> Outcome:
        """Have a command applied on this very connection."""
        replication = self.replication
        client: Any = replication.client
        replication.transaction.start_writing()
        connection = replication.capture.connection
        try:
            replication.capture.let_rest()
            with replication.capture.guard.unlocked(), connection.plain():
                outcome: Outcome = client.propose_nested(connection, command)
                return outcome
        finally:
            # The triggers do not tell the applier from the application.
            replication.capture.clear()
            replication.capture.schema_changed()
