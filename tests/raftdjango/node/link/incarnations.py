"""Change a member's incarnation in a roster."""

from __future__ import annotations

from dataclasses import replace

from raftdjango.node.link.roster import Roster


def bind(host: Roster, node_id: str, incarnation: bytes) -> None:
    """Have the host's table of members name this incarnation."""
    rows = {**host.rows, node_id: replace(host.rows[node_id], incarnation=incarnation)}
    host.set_members(rows.values())
