"""Read the replicated member table, which lists the machines that should be in the cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.formats.entries import MemberRole

if TYPE_CHECKING:
    import sqlite3


@dataclass(frozen=True, slots=True)
class MemberRow:
    """A row of the member table."""

    node_id: str
    url: str
    incarnation: bytes = b""
    """The incarnation of the member's data directory, or empty if it has not been bound yet."""
    role: MemberRole = MemberRole.VOTER
    """The member's intended role. The Raft configuration is updated to match it asynchronously."""


def read_members(connection: sqlite3.Connection) -> tuple[MemberRow, ...]:
    """Return the members as of the applied index. The result is empty until the cluster forms."""
    rows = connection.execute("SELECT * FROM raftdjango_member ORDER BY node_id")
    # Before format version 3, the table has no role column and all members are voters.
    return tuple(
        MemberRow(node_id, url, incarnation or b"", *map(MemberRole, role))
        for node_id, url, incarnation, *role in rows
    )
