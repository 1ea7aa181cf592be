"""What a node knows against its own database, in a file: a restart must not put it back into service."""

from __future__ import annotations

import json
import logging
import os
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.node.data_dir import sync_folder

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

FILE = "doubt.json"
COPIES_MAX = 3
"""Copies that a node takes by itself within a day.  Where they do not help, something damages the database
again and again."""
DAY_MS = 24 * 3600 * 1000


@dataclass(frozen=True, slots=True)
class DivergenceMarker:
    """Of one group's database."""

    is_suspect: bool = False
    """It has to be compared with the others'."""
    differs: str = ""
    """What a comparison has found: the node stays out of service."""
    copied_at: tuple[int, ...] = ()
    """Cluster times at which the node took copies by itself."""

    def recent_copies(self, now_ms: int) -> tuple[int, ...]:
        """Those of the last day."""
        return tuple(at for at in self.copied_at if now_ms - at < DAY_MS)


def read_marker(group_dir: Path) -> DivergenceMarker:
    """As it was written last."""
    path = group_dir / FILE
    try:
        found = json.loads(path.read_text(encoding="utf-8"))
        copied_at = tuple(map(int, found["copied_at"]))
        return DivergenceMarker(bool(found["is_suspect"]), str(found["differs"]), copied_at)
    except FileNotFoundError:
        return DivergenceMarker()
    except (ValueError, KeyError, TypeError) as error:
        logger.warning("%s cannot be read (%s), so the database is compared again.", path, error)
        return DivergenceMarker(is_suspect=True)


def write_marker(group_dir: Path, marker: DivergenceMarker) -> None:
    """Replace the file as a whole, durably."""
    path = group_dir / FILE
    temporary = path.with_suffix(".new")
    with temporary.open("w", encoding="utf-8") as file:
        json.dump(asdict(marker), file)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
    sync_folder(group_dir)


def mark_replaced(group_dir: Path) -> None:
    """Another member's copy is in its place: that one serves, and is compared, since it may be wrong too."""
    marker = read_marker(group_dir)
    if marker.differs:
        write_marker(group_dir, replace(marker, is_suspect=True, differs=""))
