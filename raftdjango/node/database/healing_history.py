"""Tells the operator what a raftnode heals, and slows it down if the damage keeps coming back."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING

from raftdjango.node.problems import sentence, with_reason

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

HOUR_S = 3600.0
AT_ONCE_MAX = 3
"""How many copies a group takes within an hour without a pause."""
PAUSE_S = 2.0
"""Each further copy waits this much longer than the last. That allows 63 in the first hour."""


class HealingHistory:
    """The healings of one group since the raftnode started. Used only on the event loop."""

    def __init__(self, group: str, machine: str) -> None:
        self._group = group
        self._machine = machine
        self._begun_at: list[float] = []

    async def pause(self) -> None:
        """Wait until the next copy is allowed."""
        now = time.monotonic()
        self._begun_at = [*(at for at in self._begun_at if now - at < HOUR_S), now]
        if (pause_s := PAUSE_S * (len(self._begun_at) - AT_ONCE_MAX)) > 0:
            logger.warning(
                "Group %s, node %s: this is copy %d within an hour, so it waits %.0f s. Check the "
                "disk and the memory of this machine.",
                self._group,
                self._machine,
                len(self._begun_at),
                pause_s,
            )
            await asyncio.sleep(pause_s)

    def on_healed(self, reason: str, *kept: Path | None) -> str:
        """Log and return the line that a copy has replaced damaged files, and where those are."""
        line = with_reason("healed with a copy.", reason)
        if paths := [str(path) for path in kept if path is not None]:
            line += f" The damaged files are kept as {' and '.join(paths)}"
        logger.warning("Group %s, node %s: %s", self._group, self._machine, sentence(line))
        return line
