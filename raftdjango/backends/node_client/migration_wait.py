"""Makes `migrate` wait for the members that are still applying its last commit."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.wire.lock_limits import LONG_MIGRATION_S

if TYPE_CHECKING:
    from raftdjango.backends.node_client.interface import NodeClient

POLL_INTERVAL_S = 0.1
STATUS_TIMEOUT_S = 5.0


def wait_for_members(client: NodeClient, proposed_at: float) -> None:
    """Wait until a migration that this machine has applied no longer keeps the write lock.

    The raftnode limits this wait (see `node/raft/migrations.py`). If it fails, `migrate` can still
    proceed, because that only makes the reads on slower members wait.
    """
    if time.monotonic() - proposed_at < LONG_MIGRATION_S:
        return
    with suppress(ClusterUnavailable):
        while client.status(timeout_s=STATUS_TIMEOUT_S, of_member=True).get("migrating_members"):
            time.sleep(POLL_INTERVAL_S)
