"""Syncs the database in the background, to limit how far a power failure can set it back.

Durability does not depend on this, because the Raft log has every write. But a replica has no log,
and a member's log records that an entry was committed only together with the next entry. Until it
reaches the cluster, a rebooted machine would be missing whatever the kernel had not written yet,
which is typically the last 30 seconds.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from raftdjango.fileio.durable import sync_database
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

SYNC_DELAY_S = 0.2
"""Time between a commit and its sync. All commits during this time share that sync."""
RETRY_DELAY_S = 60.0
"""Pause after a failed sync, so that a failing disk does not flood the raftnode's log."""


class BackgroundSync:
    """Syncs a database shortly after each commit, and does nothing while the database is idle."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self._has_unsynced_commits = asyncio.Event()
        self.request()  # The previous raftnode may have been killed before its last sync.

    def request(self) -> None:
        """Schedule a sync of everything that has been committed so far."""
        self._has_unsynced_commits.set()

    async def run(self) -> None:
        """Perform the requested syncs until cancelled."""
        while True:
            await self._has_unsynced_commits.wait()
            await asyncio.sleep(SYNC_DELAY_S)
            self._has_unsynced_commits.clear()
            try:
                await offload(sync_database, self._database)
            except OSError as error:
                logger.warning("Could not sync %s (%s). Check the disk.", self._database, error)
                await asyncio.sleep(RETRY_DELAY_S)
                self.request()
