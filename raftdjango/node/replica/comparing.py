"""How a replica judges a comparison: its source is right.

A source gives its digests only once its own comparison has confirmed them. So where they differ,
the replica is wrong, and takes a copy.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.client import proposal_ids
from raftdjango.entries import Command, Compare, encode_command
from raftdjango.node.database.comparing import POLL_S, Comparer, fetch_digests
from raftdjango.node.replica.uplink import SourceLost
from raftdjango.wire.application_pb2 import Propose, Request

if TYPE_CHECKING:
    from raftdjango.applier.digests import Digests
    from raftdjango.node.database.corruption import CorruptionMonitor
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.replica.relay import Relay
    from raftdjango.node.replica.state import ReplicaState

PROPOSE_MS = 10_000


class ReplicaComparer(Comparer):
    """Compares a replica's database with its source's, whenever the members compare theirs."""

    def __init__(
        self, state: ReplicaState, database: LocalDatabase, watch: CorruptionMonitor, relay: Relay
    ) -> None:
        super().__init__(state, database, watch)
        self._state, self._relay = state, relay

    def propose(self) -> bool:
        proposal_id = proposal_ids.next()
        command = Command(proposal_id, self._state.cluster_time_ms() + PROPOSE_MS, Compare())
        propose = Propose(proposal_id=proposal_id, command=encode_command(command))
        self._relay.send_own(Request(timeout_ms=PROPOSE_MS, propose=propose))
        return self._state.link is not None

    async def _find_diverged_tables(self, index: int, mine: Digests) -> list[str]:
        state, patience = self._state, self._new_deadline()
        give_up_at = state.now() + patience.timeout_s
        while state.now() < give_up_at:
            if state.link is not None:
                with suppress(SourceLost):  # The next source has digests, too.
                    theirs = await fetch_digests(state.link, index, patience)
                    return sorted({name for name, _ in mine.items() ^ theirs.items()})
            await asyncio.sleep(POLL_S)
        raise OSError("the source gives no digests")

    def _suspect(self, applied_index: int, warning: str) -> None:
        if not self._state.snapshot_needed:  # Otherwise the marker may say why, and must stay.
            super()._suspect(applied_index, warning)

    def _on_diverged(self, tables: str) -> None:
        self._state.differs(f"its database differs from the cluster's in {tables}")
