"""Read the audit trail and record operator actions. Neither requires a running raftnode."""

from __future__ import annotations

import getpass
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, group_of
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.node.status.audit_trail.files import new_event, read_all_events, submit_event
from raftdjango.node.status.audit_trail.rehearsals import last_completed_rehearsal
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from raftdjango.node.status.audit_trail.files import Event

PICKUP_TIMEOUT_S = 2.0
"""How long to wait for the raftnode to pick up a new event. It normally does so within a second."""


def read_audit_trail(alias: str) -> list[Event]:
    """Return the events that are stored on this machine, newest first."""
    return read_all_events(get_settings().group_dir(group_of(alias)))


def has_failed_rehearsal(alias: str) -> bool:
    """Return whether the archive failed the last rehearsal that read its files."""
    last = last_completed_rehearsal(read_audit_trail(alias))
    return last is not None and last.has_failed


def record_event(
    alias: str, kind: str, text: str, *, node: str = "", asked_by: str = "", wait: bool = False
) -> None:
    """Add an event to the audit trail, ignoring any failure to write it.

    `node` defaults to this machine, and `asked_by` defaults to the user who runs this process. If
    `wait` is true, wait briefly for the raftnode to send the event to the other members.
    """
    settings = get_settings()
    if is_replica(settings.data_dir):  # Only members store the audit trail.
        return
    asked_by = asked_by or f"{_system_user()} on {settings.node_id}"
    event = new_event(kind, node or settings.node_id, text, asked_by=asked_by)
    submit(alias, event, wait=wait)


def submit(alias: str, event: Event, *, wait: bool = False) -> None:
    """Pass an event to the raftnode, ignoring any failure to write it."""
    # Writing fails if the disk is full or if no raftnode has ever run on this machine.
    with suppress(OSError):
        path = submit_event(get_settings().group_dir(group_of(alias)), event)
        for _ in polling(PICKUP_TIMEOUT_S if wait else 0):
            if not path.exists():
                break


def record_backup(alias: str, index: int, target: str, *, asked_by: str = "") -> None:
    """Record a completed backup, so that the node's status shows it as the most recent backup."""
    text = f"A backup as of entry {index:,} was written to {target}."
    record_event(alias, "backup", text, asked_by=asked_by)


def _system_user() -> str:
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):  # A container may run with a user id that has no name.
        return "a user"
