"""Formats names from a database as a bulleted list."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.text.escaping import escape_unprintable

if TYPE_CHECKING:
    from collections.abc import Sequence


def format_list(items: Sequence[str], limit: int = 20) -> str:
    """Return a line for each of the first `limit` items, and a line that counts the rest."""
    lines = [f"  * {escape_unprintable(item)}" for item in items[:limit]]
    if len(items) > limit:
        lines.append(f"  ... and {len(items) - limit:,} more")
    return "\n".join(lines)
