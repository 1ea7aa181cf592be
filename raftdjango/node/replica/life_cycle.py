"""One database on a replica: the steps of its life cycle, and what the replica says of itself.

The worker socket, the place in the tree and the streams to other replicas outlast each opening.
"""

from __future__ import annotations

import sqlite3
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.node.context import Parts
from raftdjango.node.database.snapshots import SnapshotServer
from raftdjango.node.errors import StartupError
from raftdjango.node.life_cycle import LifeCycle
from raftdjango.node.limits import DRAIN_S
from raftdjango.node.problems import Blocks
from raftdjango.node.replica.applied import Tail
from raftdjango.node.replica.comparing import ReplicaComparer
from raftdjango.node.replica.database import ReplicaDatabase, replace_database
from raftdjango.node.replica.follower import Follower
from raftdjango.node.replica.relay import Relay
from raftdjango.node.replica.source import Source, calls_of_replicas
from raftdjango.node.replica.state import ReplicaState
from raftdjango.node.replica.tree.choice import Facts
from raftdjango.node.replica.tree.exchange import TreeExchange
from raftdjango.node.status.readiness import Readiness, not_ready_reason
from raftdjango.node.status.slowness import SlownessMonitor
from raftdjango.node.status.summary import replica_health
from raftdjango.node.tasks import Tasks, run_periodically, wait_until
from raftdjango.wire.replica_pb2 import SourceInfo

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping, Sequence

    from raftdjango.entries.feed import FeedEntry
    from raftdjango.node.app_socket.server import Responder, Session
    from raftdjango.node.context import Handlers
    from raftdjango.node.errors import SnapshotNeeded
    from raftdjango.wire.status import Status


class Replica(LifeCycle[ReplicaState]):
    """One database of a replica. It is also the `SourceHost` for the replicas that follow it."""

    serves_while_fetching = False

    def __init__(self, state: ReplicaState, follow: Sequence[str], url: str) -> None:
        """`url` is where other replicas reach this one, or "" if it feeds none."""
        super().__init__(state)
        self._state, self._follow = state, follow
        self._relay = Relay(state, self.status)
        self._follower = Follower(state, self._relay, self)
        self.tree = TreeExchange(state.machine, url, follow, self._tree_facts, self._follower)
        self._tail = Tail()
        self.source = Source(state, self._tail, self)
        self.calls: Handlers = {}
        self.copies: SnapshotServer | None = None
        self._readiness = Readiness(state, self.first_ready)
        self._parts: Parts | None = None
        self._tasks = Tasks()

    @property
    def served(self) -> Replica:
        """What answers other nodes, also while the database is closed."""
        return self

    async def run(self) -> None:
        self._tasks.start(self._state.run_essential(partial(self.tree.run, self._tasks)))
        self._tasks.start(run_periodically(1.0, self.on_change))
        self._tasks.start(run_periodically(1.0, self._relay.measure_lateness))
        await super().run()

    async def shut_down(self) -> None:
        self._state.stopping = True
        self.source.close()
        await self._tasks.close()
        await super().shut_down()
        self._follower.reset()

    def open_session(self, connection: Responder) -> Session:
        return self._relay.open_session(connection)

    def relayed_session(self, connection: Responder) -> Session:
        return self._relay.open_session(connection, is_greeted=True)

    # -- the steps -----------------------------------------------------------------------------

    def _open(self) -> None:
        state = self._state
        state.local = database = ReplicaDatabase(state, self._on_applied)
        database.write_lock = self._relay
        self._tail.reset(database.received)
        comparer = ReplicaComparer(state, database, database.watch, self._relay)
        self.copies = copies = SnapshotServer(state, None)
        self.calls = calls_of_replicas(copies, comparer)
        slowness = SlownessMonitor(state, database, self._relay.turns)
        self._parts = Parts(
            state, self._follower, database.watch, comparer, copies, database, slowness
        )
        self._parts.start()

    def _await_snapshot(self, need: SnapshotNeeded) -> None:
        self._follower.reset()  # The copy that has come through this stream may be the cause.

    async def _fetch(self, need: SnapshotNeeded) -> ReplicaState:
        await self._follower.fetch()
        return self._state  # It records which snapshot the follower has downloaded.

    async def _close(self) -> None:
        if (parts := self._parts) is not None:
            self._parts, self._state.local, self.calls, self.copies = None, None, {}, None
            self._follower.reset()
            self.on_change()
            await parts.close()

    def _install(self, fetched: ReplicaState) -> None:
        replace_database(fetched)

    def _on_failure(self, error: Exception) -> Awaitable[None]:
        if not isinstance(error, OSError | sqlite3.Error | StartupError):
            raise error
        return self._follower.on_fault(error)

    async def _drain(self) -> None:
        self._state.stopping = True
        await wait_until(lambda: self._relay.is_idle, DRAIN_S)

    # -- events --------------------------------------------------------------------------------

    def on_change(self) -> None:
        """Tell the replicas that follow how this one is, which may have changed."""
        self.source.announce()
        self._readiness.has_changed()

    def on_failed(self, url: str, reason: str) -> None:
        """Look for another source than this."""
        self.tree.on_failed(url, reason)

    def _on_applied(self, entries: Sequence[FeedEntry]) -> None:
        self._tail.extend(entries, self.source.needed_after())
        self.source.on_applied()
        self._relay.on_applied()
        self._follower.give_room()
        if not self._readiness.was_ready:
            self._readiness.has_changed()

    # -- what the replica says of itself -------------------------------------------------------

    def status(self) -> Status:
        state, status = self._state, self._readiness.status()
        status.update(
            {
                "suspect": False,
                "compared_index": None,
                "long_entry": None,
                "write_lock_holder": None,
            }
        )
        status.update(self._parts.status() if self._parts else {})
        return status | {
            "role": "replica",
            "term": state.term,
            "leader": state.leader or None,
            "commit_index": state.commit_index,
            "members": [],
            "expected": {},
            "read_only": state.is_read_only or bool(state.fault),
            "differs": state.snapshot_needed.reason if state.snapshot_needed else "",
            "replica": self.tree.status(),
            "health": replica_health(state.machine, status["not_ready_reason"], state.facts.name),
        }

    def facts(self) -> SourceInfo:
        state, is_unfit = self._state, self._state.problems.blocking(Blocks.FEEDING)
        return SourceInfo(
            error=SourceInfo.OUT_OF_SERVICE if is_unfit else SourceInfo.NONE,
            reason=not_ready_reason(state),
            name=state.machine,
            cluster_id=state.cluster_id,
            format_version=state.format_version,
            cluster_time_ms=state.cluster_time_ms() if state.knows_time else 0,
            commit_index=state.commit_index,
            leader=state.leader,
            is_read_only=state.is_read_only,
        )

    def _tree_facts(self) -> Facts:
        state = self._state
        problem = "has stopped applying" if state.fault else "needs a copy of the database"
        return Facts(
            applied_index=0 if state.snapshot_needed else state.applied_index,
            first_index=self._tail.first_index,
            problem=problem if state.fault or state.must_reopen.is_set() else "",
            members=self._members_to_ask(),
        )

    def _members_to_ask(self) -> Mapping[str, str]:
        """Return the members that the database has, if the settings name one of them.

        Otherwise this may be a copy of another site's replica, which must not find its way back.
        """
        members, nodes = self._state.members, self._state.settings.nodes
        named = {url.rstrip("/") for url in (*nodes.values(), *self._follow)}
        return nodes if named.isdisjoint(members.values()) else members
