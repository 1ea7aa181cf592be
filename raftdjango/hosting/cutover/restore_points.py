"""Make sure that a database can be restored to the moment before a cutover migrates it.

A backup is stored as an undo backup, so that `raftdjango restore --undo` can restore it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.formats.data_dir.undo_backups import new_undo_backup, undo_backups
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.health.audit_trail import has_failed_rehearsal
from raftdjango.ops.health.status import get_status
from raftdjango.ops.restore.undo import UNDO_BACKUPS_MAX
from raftdjango.utils.files import durable
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.hosting.deploy.remote.cutover_command import CutoverRestorePoint

STATUS_TIMEOUT_S = 10.0


def record(alias: str) -> CutoverRestorePoint:
    """Return a log index if the archive covers the database, and otherwise make a backup."""
    index = replication_of(connections[alias]).refresh()
    if _is_archived(alias):
        return {"node": None, "source": f"--as-of={index}"}
    path = new_undo_backup(_directory(alias))
    back_up(database_path(alias), path, no_progress)
    return {"node": get_settings().node_id, "source": str(path)}


def prune(alias: str) -> None:
    """Delete this machine's older undo backups of a database."""
    for path in sorted(undo_backups(_directory(alias)))[:-UNDO_BACKUPS_MAX]:
        durable.remove(path)


def _is_archived(alias: str) -> bool:
    archive = get_status(alias, timeout_s=STATUS_TIMEOUT_S).get("archive")
    if not archive or archive["error"] or archive["problem"] or has_failed_rehearsal(alias):
        return False
    return archive["complete_since"] is not None


def _directory(alias: str) -> Path:
    return get_settings().group_dir(group_of(alias))
