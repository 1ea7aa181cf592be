"""Connects the parts of one replicated connection: `connection.replication`."""

from __future__ import annotations

import weakref
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django.db.backends.utils import strip_quotes

from raftdjango.backends.sqlite3 import modes
from raftdjango.backends.sqlite3.capture.triggers import Capture
from raftdjango.backends.sqlite3.freshness import Freshness
from raftdjango.backends.sqlite3.transaction import Transaction
from raftdjango.client import connect
from raftdjango.conf import get_settings
from raftdjango.exceptions import NotReplicable
from raftdjango.testing.testcase import Nested

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.backends.sqlite3.base import DatabaseWrapper
    from raftdjango.backends.sqlite3.capture.tables import TableSpec
    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.client import NodeClient
    from raftdjango.entries import WriteSet


class Replication:
    """Replication as one connection sees it."""

    capture: Capture
    transaction: Transaction

    def __init__(self, wrapper: DatabaseWrapper) -> None:
        # Weakly, here and below: a wrapper is to go with its thread, not when memory is collected.
        self._wrapper = weakref.ref(wrapper)
        self.nested = Nested(weakref.proxy(self))
        self.freshness = Freshness(weakref.proxy(self))
        self.last_index = 0
        """Of the last entry that was written through this connection."""
        self.commits = 0
        """How many transactions of this connection have been applied."""
        self.beginning = False
        """Set while Django's own BEGIN is executed."""
        self._client: NodeClient | None = None
        self._raw: LockedConnection | None = None
        self.copies_rows = False
        """Whether rows travel as the statements that write them: see `as_statements`."""
        self.serves_safe_request = False
        """Whether the next transaction is the one that `ATOMIC_REQUESTS` opens for a GET, HEAD or OPTIONS."""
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
        self.transaction = Transaction(weakref.proxy(self))
        self.nested.reset()
        self.freshness.forget()
        self._raw = raw

    def detach(self) -> None:
        """The connection is about to be closed."""
        if self._raw is not None:
            self._raw = None
            self.transaction.forget()
        self.nested.reset()
        if self._client is not None:
            self._client.close()  # That ends the locks of its transaction.

    def forget_process(self) -> None:
        """In a forked child: everything is the parent's, and goes on there."""
        if self._raw is not None:
            self._raw = None
            self.transaction.forget(in_child=True)
        self._client = None

    @property
    def client(self) -> NodeClient:
        """This connection's way to its node; connects at its first call."""
        if self._client is None:
            self._client = self.new_client()
        return self._client

    def new_client(self) -> NodeClient:
        """Another way to the same node."""
        client = connect(self.wrapper.alias)
        if (bind := getattr(client, "bind", None)) is not None:
            bind(self.wrapper)
        return client

    def forget_client(self) -> None:
        """Ask for a client anew: the test runner has switched the alias over."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    # -- the state of the connection ------------------------------------------------------------

    @property
    def is_aborted(self) -> bool:
        """Whether the open transaction can only be rolled back."""
        return self._raw is not None and self.transaction.aborted is not None

    @property
    def has_write_lock(self) -> bool:
        """Whether the open transaction has the cluster's write lock."""
        return self._raw is not None and self.transaction.lock.hold is not None

    def in_autocommit(self) -> bool:
        """Whether a statement now would be a transaction of its own."""
        return self.wrapper.autocommit or self.nested.in_autocommit()

    def in_djangos_own_block(self) -> bool:
        """Whether a statement now would be the first of a transaction that `delete()` or `bulk_create()` has opened."""
        blocks = self.wrapper.atomic_blocks
        is_outermost = len(blocks) == 1 and self.wrapper.commit_on_exit
        return is_outermost and not blocks[0].savepoint and not self.transaction.block.script.count

    def mode(self, name: str | None) -> modes.Mode:
        """The mode of a transaction that begins now; `name` is the one that its BEGIN asks for."""
        name = modes.NAMES.get(name or self.wrapper.transaction_mode or "")  # type: ignore[attr-defined]
        is_safe, self.serves_safe_request = self.serves_safe_request, False
        return modes.chosen(self.wrapper.alias) or modes.Mode(
            name or (modes.DEFERRED if is_safe else None)
        )

    def spec(self, name: str) -> TableSpec | None:
        """Describe a table; None if its rows cannot be replicated."""
        try:
            return self.capture.spec(strip_quotes(name))
        except NotReplicable:
            return None

    @contextmanager
    def as_statements(self) -> Iterator[None]:
        """Within it writes travel as statements, not as rows: flush, sequence resets, DDL copying."""
        before, self.copies_rows = self.copies_rows, True
        try:
            yield
        finally:
            self.copies_rows = before

    # -- the client -----------------------------------------------------------------------------

    def refresh(self, *, timeout_s: float | None = None) -> int:
        """Wait until all that was committed before is applied here; the index applied."""
        return self.freshness.refresh(timeout_s or get_settings().commit_timeout_s)

    def verifiable(self, write_set: WriteSet) -> WriteSet:
        """In the tests' verify mode: with a digest of the tables as they are now."""
        verify: Any = getattr(self.client, "verifiable", None)
        with self.capture.connection.plain():
            return verify(self.capture.connection, write_set) if verify else write_set
