"""Maintenance that a cluster does by itself: tasks for the schedule that `maintenance()` gives."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

from celery import shared_task
from django.core.management import call_command
from django.utils import timezone

from raftdjango.conf import database_path, group_of, replicated_aliases
from raftdjango.ops.backup import back_up as write_backup
from raftdjango.ops.restore import incoming
from raftdjango.ops.verify import verify as compare

logger = logging.getLogger("raftdjango.celery")

TIMEOUT_S = 30.0


class DatabasesDiffer(Exception):
    """The members' databases are not equal, or could not all be compared."""


@shared_task
def back_up(folder: str, keep: int = 14) -> list[str]:
    """Back up each replicated database, see that the cluster would take the file, and delete old backups."""
    written = []
    for alias in replicated_aliases():
        name = group_of(alias)
        target = Path(folder) / f"{name}-{timezone.now():%Y%m%dT%H%M%S%f}.sqlite3"
        write_backup(database_path(alias), target, _silently)
        with incoming(alias, timeout_s=TIMEOUT_S) as restored:
            restored.prepare(target, _silently)
        written.append(str(target))
        # Only now: as long as no new backup can be restored, the old ones stay.
        for old in sorted(Path(folder).glob(f"{name}-[0-9]*T[0-9]*.sqlite3"))[:-keep]:
            old.unlink()
    return written


@shared_task
def verify() -> dict[str, int]:
    """Compare the databases of all members; at which log index.  Fails if they are not known to be equal."""
    found: dict[str, int] = {}
    wrong = []
    for alias in replicated_aliases():
        found[alias], verdicts = compare(alias, timeout_s=TIMEOUT_S)
        for node, odd, trouble in verdicts:
            if odd:
                wrong.append(f"{node} differs in {', '.join(odd)}")
            elif trouble:
                wrong.append(f"{node} could not be compared: {trouble}")
    if wrong:
        raise DatabasesDiffer(f"{'; '.join(wrong)}. See: manage.py raftctl verify")
    return found


@shared_task
def clear_sessions() -> None:
    """Delete expired sessions."""
    call_command("clearsessions")


def _silently(*_: Any) -> None:
    """A task shows no progress."""
