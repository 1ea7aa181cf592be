"""Notes in a timeline which site it belongs to, so that one name stands for all databases."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.archive.reader import main_group
from raftdjango.data_dir.identity import cluster_ids

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.archive import Timeline


def mark_site(timeline: Timeline, data_dir: Path) -> bool:
    """Mark a timeline with the main database's cluster. Return False if that has not formed yet."""
    ids = cluster_ids(data_dir)
    main = ids[main_group(ids)] if ids else b""
    if main and main != timeline.cluster_id:
        timeline.mark(main)
    return bool(main)
