"""Keeps commands from taking entries that have this cluster's id, but are of another history.

A copy of the disks can continue the cluster's timeline, and a timeline keeps the writes that the
cluster has lost. The raftnodes then leave it, but only once they have looked.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.archive import MomentMissing
from raftdjango.client.local_database import has_project_tables, local_state
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.exceptions import ReplicationError
from raftdjango.files.unix import IS_UNIX
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.local_node import node_client
from raftdjango.ops.status import Unreachable, get_status, polling

if TYPE_CHECKING:
    from raftdjango.archive import Timeline

TIMEOUT_S = 15.0
"""How long the raftnode may take to answer, and to look at the archive."""


def check_are_own(alias: str, timeline: Timeline, index: int) -> None:
    """Refuse if the raftnode shows that its cluster's timeline is another history up to `index`.

    Without a raftnode nobody can tell that from a machine that is behind.
    """
    state = local_state(database := database_path(alias))
    if not state or state.cluster_id != timeline.cluster_id or not has_project_tables(database):
        return
    with suppress(Unreachable):
        if _listens(alias) and _is_foreign(alias, timeline, index):
            raise CommandRefused(
                gettext(
                    "The archive's timeline %(name)s has entries that are not this cluster's. "
                    "Either a copy of its disks has written there, or it has lost writes, as when "
                    "disks are put back. Its raftnodes go on in a new timeline: run this again in "
                    "a minute. To take the other entries all the same, add: --timeline %(name)s"
                )
                % {"name": timeline.name}
            )


def _listens(alias: str) -> bool:
    """Return whether a raftnode runs. Asking for its status would wait for one to start."""
    if not IS_UNIX:
        return False
    with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(TIMEOUT_S)
        probe.connect(str(get_settings().socket_path(group_of(alias))))
        return True
    return False


def _is_foreign(alias: str, timeline: Timeline, index: int) -> bool:
    for _ in polling(TIMEOUT_S):
        status = get_status(alias, timeout_s=TIMEOUT_S)
        if (state := local_state(database_path(alias))) is None:
            break
        with suppress(MomentMissing):
            (entry,) = timeline.entries(state.applied_index, state.applied_index)
            if entry.cluster_ms != state.time_ms:
                return True
            if index <= entry.index:
                break
        if index > state.applied_index:
            with suppress(ReplicationError):  # Without a majority, this machine may be behind.
                if node_client(alias).refresh(timeout_s=TIMEOUT_S) < index:
                    return True
            continue
        # The archive is behind this machine, so only the log can be compared with it.
        if not (archive := status.get("archive")) or archive["error"]:
            break
        if archive["timeline"] not in {None, timeline.name}:
            return True
        if index <= (archive["index"] or 0):
            break
    return False
