"""Logs each time a node heals itself, and limits the rate of healing if corruption recurs."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING

from raftdjango.node.problems import with_reason

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

HOUR_S = 3600.0
UNDELAYED_ATTEMPTS_MAX = 3
"""Maximum number of healing attempts per hour that a group may make without a delay."""
DELAY_STEP_S = 2.0
"""The delay increases by this amount with each additional healing attempt, which limits a group to
63 attempts in the first hour."""


class HealingHistory:
    """The healing attempts of one group since the raftnode started. Use only on the event loop."""

    def __init__(self, group: str, machine: str) -> None:
        self._group = group
        self._machine = machine
        self._attempt_times: list[float] = []

    async def throttle(self) -> None:
        """Record a healing attempt, and delay it if there were too many in the last hour."""
        now = time.monotonic()
        self._attempt_times = [
            started_at for started_at in self._attempt_times if now - started_at < HOUR_S
        ]
        self._attempt_times.append(now)
        delay_s = DELAY_STEP_S * (len(self._attempt_times) - UNDELAYED_ATTEMPTS_MAX)
        if delay_s > 0:
            logger.warning(
                "Group %s: Node %s has downloaded %d snapshots within an hour to heal its "
                "database. The next download will be delayed by %.0f s. Check this machine's disk "
                "and memory.",
                self._group,
                self._machine,
                len(self._attempt_times),
                delay_s,
            )
            await asyncio.sleep(delay_s)

    def on_healed(self, reason: str, *quarantined_paths: Path | None) -> str:
        """Log that a snapshot has replaced corrupt files, and return the `healed` status value."""
        # Readers of the status display this value after "<node> has".
        summary = with_reason("healed itself from a snapshot.", reason)
        paths = [str(path) for path in quarantined_paths if path is not None]
        if paths:
            summary += f" The corrupt files were moved to {' and '.join(paths)}."
        logger.warning("Group %s: Node %s has %s", self._group, self._machine, summary)
        return summary
