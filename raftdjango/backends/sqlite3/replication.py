"""What a connection knows about replication: the seam between wrapper, cursors and compilers.

One `Replication` per `DatabaseWrapper`, as `connection.replication`.  It owns the client and the
parts that work on the raw connection, and answers what a compiler has to ask.
"""

from __future__ import annotations

import weakref
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django.db.backends.utils import strip_quotes

from raftdjango.backends.sqlite3.capture.triggers import Capture
from raftdjango.backends.sqlite3.reads.freshness import Freshness
from raftdjango.backends.sqlite3.statements import blind
from raftdjango.backends.sqlite3.statements.execution import Statements
from raftdjango.backends.sqlite3.transactions.block import State
from raftdjango.backends.sqlite3.transactions.claims import Claims
from raftdjango.backends.sqlite3.transactions.local import LocalTransaction
from raftdjango.backends.sqlite3.transactions.nested import Nested
from raftdjango.backends.sqlite3.transactions.write_lock import busy_timeout_s
from raftdjango.client import connect
from raftdjango.conf import get_settings, group_of
from raftdjango.exceptions import NotReplicable, TransactionConflict
from raftdjango.right_of_way.order import FILE_NAME, RightOfWay

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.backends.sqlite3.base import DatabaseWrapper
    from raftdjango.backends.sqlite3.statements.blind import InsertShape, Quoted
    from raftdjango.backends.sqlite3.transactions.locked import LockedConnection
    from raftdjango.backends.sqlite3.transactions.write_lock import LockOrder
    from raftdjango.client import NodeClient, Outcome
    from raftdjango.writeset import Row, Table, WriteSet

SHAPES_MAX = 1_000
"""Kinds of INSERT remembered by a connection."""


class Replication:
    """Replication as one connection sees it."""

    capture: Capture
    transaction: LocalTransaction
    statements: Statements

    def __init__(self, wrapper: DatabaseWrapper) -> None:
        # Weakly, here and below: a wrapper is to go with its thread, not when memory is collected.
        self._wrapper = weakref.ref(wrapper)
        self.nested = Nested(weakref.proxy(self))
        self.freshness = Freshness(weakref.proxy(self))
        self.claims = Claims(weakref.proxy(self))
        self.last_index = 0
        """Of the last entry that was written through this connection."""
        self.commits = 0
        """How many transactions of this connection have been applied."""
        self.beginning = False
        """Set while Django's own BEGIN is executed."""
        self._client: NodeClient | None = None
        self._raw: LockedConnection | None = None
        self._immediate_once = False
        self.for_update_within = False
        """Set when a subquery is compiled that asks for its rows to be protected."""
        self.keys_taken: dict[str, int] = {}
        """By table: how many keys the last block that inserted into it has taken."""
        self.turn: bytes | None = None
        """The proposal id of the exclusive turn that the next transaction has."""
        self.fence = b""  # The migration lock's holder, while this connection migrates.

    @property
    def wrapper(self) -> DatabaseWrapper:
        """The connection as Django sees it."""
        wrapper = self._wrapper()
        if wrapper is None:
            raise ReferenceError("The database connection is gone.")
        return wrapper

    # -- the connection's life ------------------------------------------------------------------

    def attach(self, raw: LockedConnection) -> None:
        """Take a new connection under guard."""
        raw.isolation_level = None
        # Without it INSERT OR REPLACE would delete rows that no trigger sees.
        raw.execute("PRAGMA recursive_triggers = ON")
        raw.execute("PRAGMA temp_store = MEMORY")
        # See `forking`.  And pages of a block in SQLite's log would look as if another program had written.
        raw.execute("PRAGMA cache_spill = OFF")
        self.capture = Capture(raw)
        self.capture.forbid_changes()
        raw.guard_by(self.capture.guard)
        self.transaction = LocalTransaction(raw, self.capture)
        here = weakref.proxy(self)
        self.transaction.write_lock.find_right_of_way = lambda: here._right_of_way()
        self.transaction.write_lock.timeout_s = busy_timeout_s(raw)
        statements = self.statements = Statements(here, self.transaction)
        again = weakref.proxy(statements)
        self.transaction.rerun = lambda: again.rerun()
        self.nested.reset()
        self.freshness.forget()
        self._raw = raw

    def detach(self) -> None:
        """The connection is about to be closed."""
        if self._raw is not None:
            self._raw = None
            self.transaction.forget()
        self.claims.use()  # The node ends what a closed connection had.
        self.nested.reset()
        if self._client is not None:
            self._client.close()

    def forget_process(self) -> None:
        """In a forked child: everything is the parent's, and goes on there."""
        if self._raw is not None:
            self._raw = None
            self.transaction.forget_process()
        self._client = self.turn = None
        self.claims.use()

    def _right_of_way(self) -> LockOrder | None:
        """The group's file, where the node has made one."""
        if hasattr(self.client, "right_of_way"):  # in tests
            return self.client.right_of_way  # type: ignore[no-any-return]
        try:
            folder = get_settings().group_dir(group_of(self.wrapper.alias))
        except KeyError:
            return None
        return RightOfWay.open(folder) if (folder / FILE_NAME).exists() else None

    @property
    def client(self) -> NodeClient:
        """This connection's way to its node; connects at its first call."""
        if self._client is None:
            self._client = connect(self.wrapper.alias)
            bind = getattr(self._client, "bind", None)
            if bind is not None:
                bind(self.wrapper)
        return self._client

    def forget_client(self) -> None:
        """Ask for a client anew: the test runner has switched the alias over."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    @property
    def aborted(self) -> TransactionConflict | None:
        """What the open block was lost to."""
        return self.transaction.aborted if self._raw is not None else None

    # -- what compilers ask ---------------------------------------------------------------------

    def in_autocommit(self) -> bool:
        """Whether a statement now would be a transaction of its own."""
        return self.wrapper.autocommit or self.nested.in_autocommit()

    def in_true_autocommit(self) -> bool:
        """Whether a statement now would be a transaction of its own and may go blind.

        Real autocommit (or what stands for it inside Django's `TestCase`), foreign keys minded, no
        execute wrappers, queries not logged, rows not travelling as statements.
        """
        wrapper = self.wrapper
        wrapper.ensure_connection()
        if not wrapper.autocommit and (not self.nested.in_autocommit() or self.nested.keeps_rows):
            return False
        return self._is_unobserved()

    def begins_block(self) -> bool:
        """Whether a statement now would be the first of Django's own block, and need not be executed here.

        In a block around that one, more statements would follow and have it executed on a newer view.
        """
        return (
            not self.in_autocommit()
            and self.wrapper.commit_on_exit
            and len(self.wrapper.atomic_blocks) == 1
            and not self.nested.active
            and not self.transaction.block.script.steps
            and self.transaction.block.script.complete
            and self._is_unobserved()
        )

    def _is_unobserved(self) -> bool:
        wrapper = self.wrapper
        return (
            not wrapper.execute_wrappers
            and not wrapper.needs_rollback
            and not wrapper.queries_logged
            and not self.statements.as_statements
            and self.capture.minds_foreign_keys()
        )

    def table(self, name: str) -> Table | None:
        """The table as write-sets name it; None if it cannot be replicated by rows.

        In autocommit it may be outdated: `commit.propose_blind` finds out.  The connection must be open.
        """
        if self.capture.schema_version is None and self.transaction.state is State.IDLE:
            self.capture.pin_schema_version(self.schema_version())
        try:
            return self.capture.spec(strip_quotes(name)).table
        except NotReplicable:
            return None

    def insert_shape(self, name: str, columns: tuple[str, ...]) -> InsertShape | None:
        """How an INSERT of these columns can go blind; None if it has to be executed."""
        if self.capture.schema_version is None:
            self.table(name)  # This forgets the shapes of an older schema.
        shapes = self.capture.insert_shapes
        try:
            return shapes[name, columns]
        except KeyError:
            table, shape = self.table(name), None
            if table is not None and not self.has_triggers(table.name):
                with self.transaction.undisturbed():
                    spec = self.capture.spec(strip_quotes(name))
                    shape = blind.insert_shape(
                        self.transaction.connection,
                        spec,
                        columns,
                        may_lack_key=spec.rowid_key is not None,
                    )
            if len(shapes) >= SHAPES_MAX:
                shapes.clear()
            shapes[name, columns] = shape
            return shape

    def has_triggers(self, table: str, *, in_reach: bool = False) -> bool:
        """Whether changes of its rows, or of those that follow them, have triggers of the project's fire."""
        with self.transaction.undisturbed():
            project = self.capture.project
        return table.lower() in project.tables or bool(
            in_reach and project.tables and project.has_actions
        )

    def quoted(self, name: str) -> Quoted | None:
        """How the names of a table stand in SQL; None if it cannot be replicated by rows."""
        table = self.table(name)
        if table is None:
            return None
        quoted = self.capture.quoted.get(name)
        if quoted is None:
            quote_name = self.wrapper.ops.quote_name
            spec = self.capture.spec(table.name)
            quoted = self.capture.quoted[name] = blind.Quoted(spec, quote_name)
        return quoted

    def changes_by_key(self, sql: str) -> bool:
        """Whether it is an UPDATE of rows named by key, whose number tells only that they are there."""
        table, column = blind.updated_by_key(sql)
        quoted = self.quoted(table) if table else None
        return quoted is not None and quoted.key == column

    def holds_write_lock(self) -> bool:
        """Whether the open transaction has the write lock, so that nothing may be proposed now."""
        return self._raw is not None and self.transaction.has_lock

    def has_changed_schema(self) -> bool:
        """Whether the open transaction has, so that other connections may not know its tables."""
        return self.holds_write_lock() and self.transaction.block.schema_changed

    def schema_version(self) -> int:
        """The replicated schema's version as the local database has it."""
        return self.transaction.read_state()[0]

    def lock_for_update(self, table: str, keys: Sequence[Row]) -> None:
        """Have the rows with these keys checked at commit (`select_for_update()`).

        `keys` hold storage values in the order of `Table.key`.  Rows that do not exist (any more)
        are validated as absent.
        """
        if keys and not self.in_autocommit():
            self.ensure_begun()
            self.statements.protect(strip_quotes(table), keys)

    @contextmanager
    def as_statements(self) -> Iterator[None]:
        """Within it writes travel as statements, not as rows: flush, sequence resets, DDL copying."""
        self.wrapper.ensure_connection()
        statements = self.statements
        statements.as_statements += 1
        try:
            yield
        finally:
            statements.as_statements -= 1

    def begin_immediate_once(self) -> None:
        """Have the next block take the write lock at its start, so that its reads cannot go stale."""
        self._immediate_once = True

    # -- blocks ---------------------------------------------------------------------------------

    @property
    def is_immediate(self) -> bool:
        """Whether blocks take the write lock at their start: `OPTIONS["transaction_mode"]`."""
        return self.wrapper.transaction_mode in {"IMMEDIATE", "EXCLUSIVE"}  # type: ignore[attr-defined]

    def ensure_begun(self) -> None:
        """With autocommit switched off, a transaction begins with its first statement."""
        self.transaction.check()
        if self.transaction.state is State.IDLE:
            self.begin()

    def begin(self) -> None:
        """Begin a block's local transaction."""
        immediate = self._immediate_once or self.turn is not None or self.is_immediate
        self._immediate_once = False
        self.nested.reset()
        self.freshness.before_block()
        self.transaction.begin(immediate=immediate)

    def commit(self) -> None:
        """The outermost commit."""
        self.statements.commit()

    def roll_back(self) -> None:
        """The outermost rollback."""
        self.transaction.roll_back()
        self.claims.give_back()
        self.nested.reset()

    # -- the client -----------------------------------------------------------------------------

    def refresh(self, *, timeout_s: float | None = None) -> int:
        """Wait until all that was committed before is applied here; the index applied."""
        return self.freshness.refresh(timeout_s or get_settings().commit_timeout_s)

    def send(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        timeout_s: float,
    ) -> Outcome:
        """Propose; inside Django's `TestCase` have it applied on this very connection."""
        if not self.nested.active:
            return self.client.propose(proposal_id, command, timeout_s=timeout_s)
        client: Any = self.client
        self.transaction.start_writing()
        try:
            self.capture.let_rest()
            with self.capture.guard.unlocked(), self.transaction.connection.plain():
                outcome: Outcome = client.propose_nested(self.transaction.connection, command)
                return outcome
        finally:
            # The triggers do not tell the applier from the application.
            self.capture.clear()
            self.capture.schema_changed()

    def verifiable(self, write_set: WriteSet) -> WriteSet:
        """In the tests' verify mode: with a digest of the tables as they are now."""
        verify = getattr(self.client, "verifiable", None)
        with self.transaction.connection.plain():
            return verify(self.transaction.connection, write_set) if verify else write_set
