"""Compare a replica's database with its source's database.

A source returns its digests only after its own comparison has confirmed them. A mismatch therefore
means that the replica has diverged and must replace its database with a snapshot.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import proposal_ids
from raftdjango.formats.entries import Command, Compare, encode_command
from raftdjango.formats.wire.application_pb2 import Propose, Request
from raftdjango.node.database.comparing import POLL_INTERVAL_S, Comparer, fetch_digests
from raftdjango.node.replica.uplink import SourceLost

if TYPE_CHECKING:
    from raftdjango.node.applier.digests import Digests
    from raftdjango.node.database.corruption import CorruptionMonitor
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.replica.relay import Relay
    from raftdjango.node.replica.state import ReplicaState

PROPOSAL_TIMEOUT_MS = 10_000


class ReplicaComparer(Comparer):
    """Compares a replica's digests with its source's digests at each `Compare` entry."""

    def __init__(
        self,
        state: ReplicaState,
        database: LocalDatabase,
        corruption_monitor: CorruptionMonitor,
        relay: Relay,
    ) -> None:
        super().__init__(state, database, corruption_monitor)
        self._state = state
        self._relay = relay

    def propose(self) -> bool:
        proposal_id = proposal_ids.next()
        deadline_ms = self._state.cluster_time_ms() + PROPOSAL_TIMEOUT_MS
        command = Command(proposal_id, deadline_ms, Compare())
        propose = Propose(proposal_id=proposal_id, command=encode_command(command))
        self._relay.send_internal(Request(timeout_ms=PROPOSAL_TIMEOUT_MS, propose=propose))
        return self._state.link is not None

    async def _find_diverged_tables(self, index: int, own_digests: Digests) -> list[str]:
        state = self._state
        digest_deadline = self._new_deadline()
        retry_until = state.now() + digest_deadline.timeout_s
        while state.now() < retry_until:
            if state.link is not None:
                with suppress(SourceLost):  # Retry with the next source.
                    source_digests = await fetch_digests(state.link, index, digest_deadline)
                    differences = own_digests.items() ^ source_digests.items()
                    return sorted({table for table, _ in differences})
            await asyncio.sleep(POLL_INTERVAL_S)
        raise OSError("Timed out waiting for digests from the replica's source.")

    def _mark_suspect(self, applied_index: int, warning: str) -> None:
        # If a snapshot is already needed, the divergence marker may contain the reason and must not
        # be overwritten.
        if not self._state.snapshot_needed:
            super()._mark_suspect(applied_index, warning)

    def _on_diverged(self, tables: str) -> None:
        self._state.mark_diverged(
            f"The replica's database has diverged from the cluster in these tables: {tables}."
        )
