"""Formats what `raftctl reject` shows before it asks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_STUCK = {
    "applying": "is still applying it",
    "failed": "has stopped at it",
    "silent": "does not answer",
    "behind": "has not reached it",
}
"""What `raftctl reject` says of a member, by the member's progress with the entry."""


def format_stuck_entry(entry: Mapping[str, Any], lost: Sequence[str]) -> str:
    """Return what `raftctl reject` shows of the entry before it asks."""
    lines = [f"Entry {entry['index']} (tables: {', '.join(entry['tables']) or 'unknown'}):"]
    lines += [f"  {name} {_STUCK[progress]}" for name, progress in entry["members"].items()]
    if entry["error"]:
        lines.append(f"The error on this machine: {entry['error']}")
    if entry["restarted"]:
        lines.append(
            f"Restarted since the entry came: {', '.join(entry['restarted'])}. If such a machine "
            "has lost power or its database, it may have applied and confirmed the entry before."
        )
    lines += [
        f"{name} will be removed from the cluster. If it has applied the entry, a write that it "
        "has confirmed is lost."
        for name in lost
    ]
    return "\n".join(lines)
