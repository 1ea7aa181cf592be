"""Finds a member that would run out of memory if a large entry were proposed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.utils import transaction_memory

if TYPE_CHECKING:
    from raftdjango.node.link.peers import Peers

REPORT_AGE_S_MAX = 600.0
"""A member that is restarting will have to apply the entry too, so its last report still counts."""


def describe_memory_shortage(entry_bytes: int, machine: str, peers: Peers) -> str | None:
    """Return an error message if this machine or another member has no room for the entry."""
    if entry_bytes <= transaction_memory.UNCHECKED_BYTES:
        return None
    candidates = [
        (report.spare_memory_bytes, member_name(member))
        for member, report in peers.recent(MemberReport, REPORT_AGE_S_MAX).items()
        if report.HasField("spare_memory_bytes")
    ]
    if (own_spare := transaction_memory.spare_memory()) is not None:
        candidates.append((own_spare, machine))
    needed = transaction_memory.bytes_needed(entry_bytes, transaction_memory.NODE_COPIES)
    spare, name = min(candidates, default=(needed, machine))
    if spare >= needed:
        return None
    return transaction_memory.describe_shortage(f"the machine {name}", needed, spare)
