"""Stores when a member last ended a log segment, so that restarts do not postpone the expiry."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files.durable import write_atomically

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """The current period of the expiry. Times are Unix times."""

    created_at: float
    """When this member first ran a release that expires its files."""
    period_began_at: float
    last_index: int
    """The last entry in the segments that had ended when the period began."""


def read_schedule(group_dir: Path) -> Schedule | None:
    """Return the stored schedule, or None if the file is missing or corrupt."""
    try:
        values = json.loads((group_dir / layout.EXPIRY).read_bytes())
        return Schedule(
            created_at=float(values["created_at"]),
            period_began_at=float(values["period_began_at"]),
            last_index=int(values["last_index"]),
        )
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None


def write_schedule(group_dir: Path, schedule: Schedule) -> None:
    """Store the schedule durably."""
    write_atomically(group_dir / layout.EXPIRY, json.dumps(asdict(schedule)) + "\n")
