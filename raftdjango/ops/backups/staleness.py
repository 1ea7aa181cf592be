"""Brings the local database up to date for a backup, or explains what the backup may be missing.

A stale backup is never rejected, because an outage is the time when a backup matters most.
"""

from __future__ import annotations

from contextlib import suppress

from django.utils.translation import gettext

from raftdjango.backends.sqlite3.replication import catch_up
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.data_dir.boot_marker import must_reapply_log
from raftdjango.formats.entries import member_name
from raftdjango.node.database.stored_state import read_stored_state
from raftdjango.ops.backups.backup import check_not_diverged
from raftdjango.ops.local_node import node_client
from raftdjango.utils.advice import command


def catch_up_for_backup(alias: str, *, timeout_s: float) -> str | None:
    """Wait until the database has every committed write. Return a warning if that is impossible.

    Raise `OperationAborted` if the database is known to be corrupt or diverged.
    """
    catch_up(alias)
    status = check_not_diverged(alias, timeout_s=timeout_s)
    if status is not None and not status.get("read_only"):
        with suppress(ReplicationError):
            node_client(alias).refresh(timeout_s=timeout_s)
            return None
    settings = get_settings()
    if must_reapply_log(settings.group_dir(group_of(alias))):
        return gettext(
            "The backup of database %(alias)s may be missing the latest writes, because this "
            "machine was not shut down cleanly and has not reapplied its log yet. Start the "
            "raftnode, and make another backup when '%(command)s' shows that this machine is in "
            "sync."
        ) % {"alias": alias, "command": command("status")}
    _, members = read_stored_state(database_path(alias))
    if [member_name(member.node_id) for member in members] == [settings.node_id]:
        return None  # No other machine can have accepted a write.
    return gettext(
        "The backup of database %(alias)s may be missing the latest writes, because this machine "
        "could not catch up with a majority of the cluster. Make another backup when "
        "'%(command)s' shows that this machine is in sync."
    ) % {"alias": alias, "command": command("status")}
