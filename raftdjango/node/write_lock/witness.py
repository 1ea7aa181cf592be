"""Remembers the row locks that other nodes have announced, in case this node becomes the leader.

A new leader rebuilds its table of row locks from the nodes' reports. A node that is paused,
partitioned or restarting cannot report, and that node is often the previous leader. Each node
therefore sends its renewals to all voters, and a new leader uses the latest renewals in place of
the missing reports.

Nothing is acknowledged or stored, so granting a lock never waits for the witnesses.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S

if TYPE_CHECKING:
    from raftdjango.formats.wire.peer_pb2 import LockMessage


@dataclass(slots=True)
class WitnessedRows:
    """The row locks of one transaction, as its node last announced them."""

    node_id: str = ""
    renewed_at: float = 0.0
    reports: dict[tuple[bytes, tuple[int, ...]], LockMessage] = field(default_factory=dict)
    """The RECLAIM messages, keyed by their rows because renewals repeat them."""


class Witness:
    """The announced row locks of one group. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._rows_by_token: dict[bytes, WitnessedRows] = {}
        """The transactions in the order of their last renewals."""

    def record(self, sender: str, report: LockMessage, now: float) -> None:
        """Record a renewal of row locks."""
        self.forget(report.previous_token)
        rows = self._rows_by_token.pop(report.token, None) or WitnessedRows()
        rows.node_id = sender
        rows.renewed_at = now
        rows.reports[report.rows, tuple(report.unavailable_positions)] = report
        self._rows_by_token[report.token] = rows

    def forget(self, token: bytes) -> None:
        """Forget a transaction that has ended."""
        self._rows_by_token.pop(token, None)

    def expire(self, now: float) -> None:
        """Forget the row locks that have not been renewed in time."""
        while self._rows_by_token:
            token, rows = next(iter(self._rows_by_token.items()))
            if now - rows.renewed_at < ROW_LOCK_TIMEOUT_S:
                break
            del self._rows_by_token[token]

    def unexpired(self, now: float) -> list[tuple[bytes, WitnessedRows]]:
        """Return the tokens and their row locks, starting with the most recently renewed."""
        self.expire(now)
        return list(reversed(self._rows_by_token.items()))
