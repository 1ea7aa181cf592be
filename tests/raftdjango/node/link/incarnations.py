"""Change a member's incarnation in a roster."""

from __future__ import annotations

from dataclasses import replace

from raftdjango.node.link.roster import Roster


def bind(host: Roster, node_id: str, incarnation: bytes) -> None:
    """Record this incarnation of the node in the host's members table."""
    rows = {**host.rows, node_id: replace(host.rows[node_id], incarnation=incarnation)}
    host.set_members(rows.values())
