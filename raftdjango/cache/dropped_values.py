"""Logs the values that the cache drops because they may have been computed from old data."""

from __future__ import annotations

import logging
import math
import time
from enum import Enum

from raftdjango.backends.node_client import callers

logger = logging.getLogger("raftdjango.cache")

LOG_INTERVAL_S = 60.0


class Reason(Enum):
    """The reason for dropping a value, and its explanation in the log."""

    MACHINE_BEHIND = "This machine had not caught up with the data of another cache writer."
    KEY_INVALIDATED = "The caller's data may be older than another process's write to that key."
    CALLER_OUTDATED = "The caller's data may be older than a cache write that it has seen."
    RESTORED = "A database was restored while the value was being computed."


_logged_at: dict[tuple[Reason, int], float] = {}


def log_dropped_value(reason: Reason, *, is_fill: bool) -> None:
    """Log a dropped value, unless a similar message has just been logged.

    A healthy, busy site drops fills all the time, and can compute them again. Any other value may
    have been the only copy.
    """
    is_routine = is_fill and reason is not Reason.MACHINE_BEHIND
    level = logging.INFO if is_routine else logging.WARNING
    now = time.monotonic()
    if now - _logged_at.get((reason, level), -math.inf) < LOG_INTERVAL_S:
        return
    _logged_at[reason, level] = now
    # Don't log the key, because it may contain a secret such as a token.
    logger.log(
        level,
        "The cache dropped a value from the %s, so its key will read as a miss. %s If the value "
        "cannot be computed again, store it in a model. This process logs this message at most "
        "once a minute.",
        callers.current(),
        reason.value,
    )
