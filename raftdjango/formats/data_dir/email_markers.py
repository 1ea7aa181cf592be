"""Tells the processes of a machine whether somebody is already emailing `ADMINS` about outages.

The files are only hints. If they are lost, the administrators get an extra email.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.unix import IS_UNIX

if TYPE_CHECKING:
    from pathlib import Path

ALERT_SERVICE_SILENCE_MAX_S = 300
"""A slow mail server can hold up the alert service for minutes."""


def mark_alert_service(data_dir: Path) -> None:
    """Record that an alert service that sends email is running at this moment."""
    with suppress(OSError):
        unsynced.touch(data_dir / layout.ALERT_SERVICE)


def has_alert_service(data_dir: Path) -> bool:
    """Return whether this machine runs an alert service that sends email."""
    try:
        return _age_s((data_dir / layout.ALERT_SERVICE).stat()) < ALERT_SERVICE_SILENCE_MAX_S
    except OSError:
        return False


def claim_outage_email(data_dir: Path, interval_s: float) -> bool:
    """Return False if a process of this machine has claimed an email within the interval."""
    if not IS_UNIX:
        return True
    try:
        descriptor = unsynced.open_descriptor(data_dir / layout.OUTAGE_EMAIL)
    except OSError:
        return True
    try:
        os.lockf(descriptor, os.F_LOCK, 0)  # A forked child does not inherit this kind of lock.
        file = os.fstat(descriptor)
        if file.st_size and _age_s(file) < interval_s:
            return False
        # The size tells a claim from a new file. Setting it needs no free space.
        os.ftruncate(descriptor, 1)
        os.utime(descriptor)
    except OSError:
        return True
    finally:
        os.close(descriptor)
    return True


def _age_s(file: os.stat_result) -> float:
    return abs(time.time() - file.st_mtime)  # noqa: TID251 - file times use the wall clock
