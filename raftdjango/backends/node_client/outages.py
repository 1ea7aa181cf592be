"""Remembers that a wait for current data has failed, so that an outage does not delay every read.

A raftnode fails a wait at once if it has had no leader for some time. This record covers the
outages that it cannot report, such as its own.
"""

from __future__ import annotations

import math
import time

from raftdjango.conf import get_settings

_failed_at: dict[str, float] = {}


def is_known(alias: str) -> bool:
    """Return whether this process's latest wait for a database has failed, and did so recently."""
    return time.monotonic() - _failed_at.get(alias, -math.inf) < get_settings().commit_timeout_s


def record_failure(alias: str) -> None:
    _failed_at[alias] = time.monotonic()


def record_success(alias: str) -> None:
    _failed_at.pop(alias, None)
