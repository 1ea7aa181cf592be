"""Reads the cluster's audit trail, and adds what operators do to it. Neither needs a raftnode."""

from __future__ import annotations

import getpass
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, group_of
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.node.status.audit_trail.files import new_event, read_all_events, submit_event
from raftdjango.ops.health.status import polling

if TYPE_CHECKING:
    from raftdjango.node.status.audit_trail.files import Event

WAIT_S = 2.0
"""A raftnode takes a note within a second."""


def read_audit_trail(alias: str) -> list[Event]:
    """Return the events that this machine knows, newest first."""
    return read_all_events(get_settings().group_dir(group_of(alias)))


def note(
    alias: str, kind: str, text: str, *, node: str = "", asked_by: str = "", wait: bool = False
) -> None:
    """Add an event about `node`, by default this machine. A failure to do so is ignored.

    `asked_by` is the user of this process by default. With `wait`, return once the raftnode has
    sent the event to the other members.
    """
    settings = get_settings()
    if is_replica(settings.data_dir):  # Only members keep the audit trail.
        return
    asked_by = asked_by or f"{_system_user()} on {settings.node_id}"
    event = new_event(kind, node or settings.node_id, text, asked_by=asked_by)
    with suppress(OSError):  # The disk is full, or no raftnode has ever run here.
        path = submit_event(settings.group_dir(group_of(alias)), event)
        for _ in polling(WAIT_S if wait else 0):
            if not path.exists():
                break


def note_backup(alias: str, index: int, target: str, *, asked_by: str = "") -> None:
    """Record a finished backup, which the status then shows as the last one."""
    note(alias, "backup", f"A backup as of entry {index:,} went to {target}.", asked_by=asked_by)


def _system_user() -> str:
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):  # A container may run with a user id that has no name.
        return "a user"
