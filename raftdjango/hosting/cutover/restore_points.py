"""Make sure that a database can be restored to the moment before a cutover migrates it."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.fileio import durable
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.health.audit_trail import has_failed_rehearsal
from raftdjango.ops.health.status import get_status

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.hosting.deploy.remote.cutover_command import CutoverRestorePoint

BACKUPS_KEPT = 2
STATUS_TIMEOUT_S = 10.0


def record(alias: str) -> CutoverRestorePoint:
    """Return a log index if the archive covers the database, and otherwise make a backup."""
    index = replication_of(connections[alias]).refresh()
    if _is_archived(alias):
        return {"node": None, "source": f"--as-of={index}"}
    durable.make_directory(_directory(alias), parents=True)
    path = _directory(alias) / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-{index}.sqlite3"
    back_up(database_path(alias), path, no_progress)
    return {"node": get_settings().node_id, "source": str(path)}


def prune(alias: str) -> None:
    """Delete this machine's older backups of a database."""
    for path in sorted(_directory(alias).glob("*.sqlite3"))[:-BACKUPS_KEPT]:
        durable.remove(path)


def _is_archived(alias: str) -> bool:
    archive = get_status(alias, timeout_s=STATUS_TIMEOUT_S).get("archive")
    if not archive or archive["error"] or archive["problem"] or has_failed_rehearsal(alias):
        return False
    return archive["complete_since"] is not None


def _directory(alias: str) -> Path:
    return database_path(alias).parent / "before-migration" / group_of(alias)
