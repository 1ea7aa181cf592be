"""Stores each proposal's verdict, so that a proposal that is in the log twice is applied once."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.entries import (
    ApplyResult,
    Command,
    WriteSet,
    decode_apply_result,
    encode_apply_result,
)
from raftdjango.sql.values import INTEGER_MAX
from raftdjango.system_tables.schema import OUTCOME, OUTCOME_GRACE_MS

if TYPE_CHECKING:
    import sqlite3

PRUNE_EVERY = 256
"""Old outcomes are pruned at each log index that is a multiple of this, so all nodes prune alike.
"""

_FIND = f"SELECT verdict FROM main.{OUTCOME} WHERE proposal_id = ?"
_ADD = (
    f"INSERT INTO main.{OUTCOME} (proposal_id, expires_at_ms, log_index, verdict)"
    " VALUES (?, ?, ?, ?)"
)
_PRUNE = f"DELETE FROM main.{OUTCOME} WHERE expires_at_ms < ?"


class Outcomes:
    """The table `raftdjango_outcome`, with a write buffer for the open transaction."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self._pending: dict[bytes, tuple[bytes, int, int, bytes]] = {}

    def find(self, proposal_id: bytes) -> ApplyResult | None:
        """Return the verdict that the proposal already has, if any."""
        if pending := self._pending.get(proposal_id):
            return decode_apply_result(pending[3])
        row = self._cursor.execute(_FIND, (proposal_id,)).fetchone()
        return None if row is None else decode_apply_result(row[0])

    def record(self, index: int, time_ms: int, command: Command, verdict: ApplyResult) -> bytes:
        """Record a verdict, and return it encoded. `store()` writes it to the table."""
        expires_at_ms = command.expires_at_ms
        if not expires_at_ms:
            # A proposal that never expires could come again at any time. Only a write-set would do
            # harm then, so only its outcome is kept for ever.
            expires_at_ms = INTEGER_MAX if isinstance(command.body, WriteSet) else time_ms
        encoded = encode_apply_result(verdict)
        self._pending[command.proposal_id] = command.proposal_id, expires_at_ms, index, encoded
        return encoded

    def store(self) -> None:
        """Write the buffered outcomes to the table."""
        if len(self._pending) == 1:
            self._cursor.execute(_ADD, *self._pending.values())
        elif self._pending:
            self._cursor.executemany(_ADD, self._pending.values())
        self._pending.clear()

    def prune(self, time_ms: int) -> None:
        """Delete the outcomes of proposals that expired long ago. A duplicate then gets EXPIRED."""
        self.store()
        self._cursor.execute(_PRUNE, (time_ms - OUTCOME_GRACE_MS,))

    def forget_pending(self) -> None:
        """Drop the buffered outcomes, after a rollback."""
        self._pending.clear()
