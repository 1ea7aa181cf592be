"""Stores each proposal's apply result, so that duplicate proposals are applied only once."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import (
    ApplyResult,
    Command,
    WriteSet,
    decode_apply_result,
    encode_apply_result,
)
from raftdjango.formats.sql.values import INTEGER_MAX
from raftdjango.formats.system_tables.schema import OUTCOME, OUTCOME_GRACE_MS

if TYPE_CHECKING:
    import sqlite3

PRUNE_INTERVAL_ENTRIES = 256
"""Interval, in log entries, at which old outcomes are pruned.

Pruning happens at multiples of this value, so all nodes prune at the same log indexes.
"""

_SELECT_OUTCOME = f"SELECT verdict FROM main.{OUTCOME} WHERE proposal_id = ?"
_INSERT_OUTCOME = (
    f"INSERT INTO main.{OUTCOME} (proposal_id, expires_at_ms, log_index, verdict)"
    " VALUES (?, ?, ?, ?)"
)
_DELETE_EXPIRED = f"DELETE FROM main.{OUTCOME} WHERE expires_at_ms < ?"


class Outcomes:
    """Provides access to `raftdjango_outcome`, buffering the writes of the open transaction."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self._pending_rows_by_id: dict[bytes, tuple[bytes, int, int, bytes]] = {}

    def find(self, proposal_id: bytes) -> ApplyResult | None:
        """Return the proposal's recorded apply result, or None if it has none."""
        if pending_row := self._pending_rows_by_id.get(proposal_id):
            _, _, _, encoded_result = pending_row
            return decode_apply_result(encoded_result)
        row = self._cursor.execute(_SELECT_OUTCOME, (proposal_id,)).fetchone()
        return None if row is None else decode_apply_result(row[0])

    def record(self, index: int, time_ms: int, command: Command, result: ApplyResult) -> bytes:
        """Buffer an apply result until `store()` is called, and return it in encoded form."""
        expires_at_ms = command.expires_at_ms
        if not expires_at_ms:
            # A proposal without an expiry time could be repeated at any time. Only a repeated
            # write-set would cause harm, so only the outcomes of write-sets are kept forever.
            expires_at_ms = INTEGER_MAX if isinstance(command.body, WriteSet) else time_ms
        encoded = encode_apply_result(result)
        self._pending_rows_by_id[command.proposal_id] = (
            command.proposal_id,
            expires_at_ms,
            index,
            encoded,
        )
        return encoded

    def store(self) -> None:
        """Write the buffered outcomes to the table."""
        if len(self._pending_rows_by_id) == 1:
            self._cursor.execute(_INSERT_OUTCOME, *self._pending_rows_by_id.values())
        elif self._pending_rows_by_id:
            self._cursor.executemany(_INSERT_OUTCOME, self._pending_rows_by_id.values())
        self._pending_rows_by_id.clear()

    def prune(self, time_ms: int) -> None:
        """Delete the outcomes of proposals that expired more than the grace period ago.

        A later duplicate of such a proposal gets the result EXPIRED.
        """
        self.store()
        self._cursor.execute(_DELETE_EXPIRED, (time_ms - OUTCOME_GRACE_MS,))

    def discard_pending(self) -> None:
        """Discard the buffered outcomes after a rollback."""
        self._pending_rows_by_id.clear()
