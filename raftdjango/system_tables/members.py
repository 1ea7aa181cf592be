"""Reads the replicated table of members, which says which machines should belong to the cluster."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.entries import MemberRole

if TYPE_CHECKING:
    import sqlite3


@dataclass(frozen=True, slots=True)
class MemberRow:
    """One row of the table of members."""

    node_id: str
    url: str
    incarnation: bytes = b""
    """The incarnation of the member's data directory; empty until an entry has bound it."""
    role: MemberRole = MemberRole.VOTER
    """The role that the member should have. Raft's own membership follows it with a delay."""


def read_members(connection: sqlite3.Connection) -> tuple[MemberRow, ...]:
    """Return the members as of the applied index. There are none before the cluster has formed."""
    rows = connection.execute("SELECT * FROM raftdjango_member ORDER BY node_id")
    # Below level 3 the table has no column for the role, and all members are voters.
    return tuple(
        MemberRow(node_id, url, incarnation or b"", *map(MemberRole, role))
        for node_id, url, incarnation, *role in rows
    )
