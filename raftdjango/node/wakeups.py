"""Wakes the application processes on this machine that wait for tables to change.

A connection names its tables in a `WaitForChanges` request, and the node responds as soon as any of
them may have changed. Between a response and the next request, the node remembers which of the
tables have changed. No change is therefore missed, and a burst of commits causes one response.

A table that the previous request did not name counts as changed, because the node has not been
tracking it. The protocol deliberately has no log indexes: after a replica installs a snapshot, the
same index can stand for different rows.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.system_tables.changes import ALL_TABLES
from raftdjango.formats.wire.application_pb2 import Request, Response
from raftdjango.node.limits import WAIT_NAMES_LENGTH_MAX, WAIT_TABLES_MAX

if TYPE_CHECKING:
    from collections.abc import Collection


class Client(Protocol):
    """A connection from an application process."""

    def respond(self, response: Response) -> None: ...

    def reject_malformed(self, sequence: int, message: str) -> None: ...


@dataclass(eq=False)
class _Waiter:
    client: Client
    tables: set[str] = field(default_factory=set)
    changed_tables: set[str] = field(default_factory=set)
    """The tables whose changes have not been reported yet."""
    sequence: int | None = None
    """The sequence number of the pending request, or None if it has been answered."""

    def respond_if_changed(self) -> None:
        if self.sequence is None or not self.changed_tables:
            return
        response = Response(sequence=self.sequence)
        response.tables_changed.tables.extend(sorted(self.changed_tables))
        self.sequence = None
        self.changed_tables.clear()
        self.client.respond(response)


class Wakeups:
    """The connections that wait for changes to one database. Use it only on the event loop."""

    def __init__(self) -> None:
        self._waiter_by_client: dict[Client, _Waiter] = {}
        self._waiters_by_table: dict[str, set[_Waiter]] = {}

    def __len__(self) -> int:
        return len(self._waiter_by_client)

    def wait(self, client: Client, request: Request) -> None:
        """Handle a `WaitForChanges` request. It replaces the client's previous request."""
        names = request.wait_for_changes.tables
        if len(names) > WAIT_TABLES_MAX or sum(map(len, names)) > WAIT_NAMES_LENGTH_MAX:
            client.reject_malformed(
                request.sequence,
                f"A connection can wait for at most {WAIT_TABLES_MAX} tables, whose names have at "
                f"most {WAIT_NAMES_LENGTH_MAX} characters in total.",
            )
            return
        waiter = self._waiter_by_client.setdefault(client, _Waiter(client))
        self._set_tables(waiter, set(map(fold_case, names)))
        waiter.sequence = request.sequence
        waiter.respond_if_changed()

    def forget(self, client: Client) -> None:
        """Stop tracking changes for a connection that has closed."""
        waiter = self._waiter_by_client.pop(client, None)
        if waiter is not None:
            self._set_tables(waiter, set())

    def on_changed(self, tables: Collection[str]) -> None:
        """Wake the waiters of these tables. The changes must be visible to other connections."""
        if not self._waiters_by_table:
            return
        affected: set[_Waiter] = set()
        for table in self._waiters_by_table if ALL_TABLES in tables else map(fold_case, tables):
            for waiter in self._waiters_by_table.get(table, ()):
                waiter.changed_tables.add(table)
                affected.add(waiter)
        for waiter in affected:
            waiter.respond_if_changed()

    def _set_tables(self, waiter: _Waiter, tables: set[str]) -> None:
        for table in waiter.tables - tables:
            waiter.changed_tables.discard(table)
            self._waiters_by_table[table].remove(waiter)
            if not self._waiters_by_table[table]:
                del self._waiters_by_table[table]
        for table in tables - waiter.tables:
            waiter.changed_tables.add(table)
            self._waiters_by_table.setdefault(table, set()).add(waiter)
        waiter.tables = tables
