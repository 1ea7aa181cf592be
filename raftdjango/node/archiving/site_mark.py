"""Record which site a timeline belongs to.

This allows an operator to select the timelines of all databases by naming only the timeline of the
main database.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.archive.reader import main_group
from raftdjango.formats.data_dir.identity import cluster_ids

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.archive import Timeline


def mark_site(timeline: Timeline, data_dir: Path) -> bool:
    """Mark a timeline with the cluster id of the site's main database.

    Return False if the main database's cluster has not formed yet.
    """
    ids = cluster_ids(data_dir)
    main_cluster_id = ids[main_group(ids)] if ids else None
    if not main_cluster_id:
        return False
    if main_cluster_id != timeline.cluster_id:
        timeline.mark(main_cluster_id)
    return True
