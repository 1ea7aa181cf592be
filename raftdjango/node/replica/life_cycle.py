"""The life cycle of one database on a replica, and the status that the replica reports for it.

The application socket, the replica's position in the tree and the streams to downstream replicas
are all preserved when the database is reopened.
"""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import proposal_ids
from raftdjango.formats.entries import Command, Compare, encode_command
from raftdjango.formats.system_tables.changes import ALL_TABLES
from raftdjango.formats.wire.application_pb2 import Propose, Request
from raftdjango.formats.wire.replica_pb2 import SourceInfo
from raftdjango.node.context import Components
from raftdjango.node.database.comparing import POLL_INTERVAL_S, Comparer, fetch_digests
from raftdjango.node.database.snapshots import SnapshotServer
from raftdjango.node.errors import StartupError
from raftdjango.node.life_cycle import LifeCycle
from raftdjango.node.limits import DRAIN_TIMEOUT_S
from raftdjango.node.problems import Blocks
from raftdjango.node.replica.applied import RecentEntries
from raftdjango.node.replica.database import ReplicaDatabase, replace_database
from raftdjango.node.replica.follower import Follower
from raftdjango.node.replica.relay import Relay
from raftdjango.node.replica.source import Source, replica_call_handlers
from raftdjango.node.replica.state import ReplicaState
from raftdjango.node.replica.tree.exchange import TreeExchange
from raftdjango.node.replica.tree.source_selector import ReplicaInfo
from raftdjango.node.replica.uplink import SourceLost
from raftdjango.node.status.readiness import Readiness, not_ready_reason
from raftdjango.node.status.slowness import SlownessMonitor
from raftdjango.node.status.summary import replica_health
from raftdjango.node.tasks import Tasks, run_periodically, wait_until

if TYPE_CHECKING:
    from collections.abc import Awaitable, Mapping, Sequence

    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.app_socket.server import Responder, Session
    from raftdjango.node.applier.digests import Digests
    from raftdjango.node.context import Handlers
    from raftdjango.node.database.corruption import CorruptionMonitor
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.errors import SnapshotNeeded

PROPOSAL_TIMEOUT_MS = 10_000


class Replica(LifeCycle[ReplicaState]):
    """Manages one database on a replica, and acts as the `SourceHost` for downstream replicas.

    `url` is the address at which other replicas can reach this replica, or "" if this replica does
    not act as a source.
    """

    serves_while_fetching = False

    def __init__(self, state: ReplicaState, follow_urls: Sequence[str], url: str) -> None:
        super().__init__(state)
        self._state = state
        self._follow_urls = follow_urls
        self._relay = Relay(state, self.status)
        self._follower = Follower(state, self._relay, self)
        self.tree = TreeExchange(state.machine, url, follow_urls, self._tree_info, self._follower)
        self._recent_entries = RecentEntries()
        self.source = Source(state, self._recent_entries, self)
        self.call_handlers: Handlers = {}
        self.snapshots: SnapshotServer | None = None
        self._readiness = Readiness(state, self.first_ready)
        self._components: Components | None = None
        self._tasks = Tasks()

    @property
    def has_plain_source(self) -> bool:
        """Whether the entries arrive unencrypted, because the source has yet to be upgraded."""
        link = self._state.link
        return link is not None and link.is_plain

    @property
    def served(self) -> Replica:
        """The object that handles requests from other nodes, even while the database is closed."""
        return self

    async def run(self) -> None:
        self._tasks.start(self._state.run_essential(partial(self.tree.run, self._tasks)))
        self._tasks.start(run_periodically(1.0, self.on_change))
        self._tasks.start(run_periodically(1.0, self._relay.measure_apply_delay))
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
        return self._relay.open_session(connection, has_valid_hello=True)

    # -- Life cycle steps ------------------------------------------------------------------------

    def _open(self) -> None:
        state = self._state
        database = ReplicaDatabase(state, self._on_applied)
        state.local = database
        database.write_lock = self._relay
        self._recent_entries.reset(database.received)
        corruption_monitor = database.corruption_monitor
        comparer = ReplicaComparer(state, database, corruption_monitor, self._relay)
        self.snapshots = SnapshotServer(state, None)
        self.call_handlers = replica_call_handlers(self.snapshots, comparer)
        slowness = SlownessMonitor(state, database, self._relay.fairness)
        self._components = Components(
            state, self._follower, corruption_monitor, comparer, self.snapshots, database, slowness
        )
        self._components.start()
        state.wakeups.on_changed({ALL_TABLES})  # A snapshot may have replaced the database.

    def _await_snapshot(self, snapshot_needed: SnapshotNeeded) -> None:
        # Start over with a new stream, because the snapshot that was downloaded over the current
        # stream may be what prevents the database from opening.
        self._follower.reset()

    async def _fetch(self, snapshot_needed: SnapshotNeeded) -> ReplicaState:
        await self._follower.fetch()
        return self._state  # The state records which snapshot the follower has downloaded.

    async def _close(self) -> None:
        components = self._components
        if components is None:
            return
        self._components = None
        self._state.local = None
        self.call_handlers = {}
        self.snapshots = None
        self._follower.reset()
        self.on_change()
        await components.close()

    def _install(self, fetched: ReplicaState) -> None:
        replace_database(fetched)

    def _on_failure(self, error: Exception) -> Awaitable[None]:
        if not isinstance(error, OSError | sqlite3.Error | StartupError):
            raise error
        return self._follower.on_fault(error)

    def _has_lock_holders(self) -> bool:
        return self._relay.has_holders()

    def _reject_lock_waiters(self) -> None:
        for session in list(self._relay.sessions.values()):
            session.reject_waiters()

    async def _finish_writes(self) -> None:
        self._state.stopping = True
        await wait_until(lambda: self._relay.is_idle, DRAIN_TIMEOUT_S)

    # -- Events ----------------------------------------------------------------------------------

    def on_change(self) -> None:
        """Notify downstream replicas of this replica's state, and reevaluate readiness."""
        self.source.broadcast_info()
        self._readiness.has_changed()

    def on_source_failed(self, url: str, reason: str) -> None:
        """Start looking for a replacement for the source at `url`."""
        self.tree.on_source_failed(url, reason)

    def _on_applied(self, entries: Sequence[FeedEntry]) -> None:
        self._recent_entries.extend(entries, needed_after=self.source.min_sent_index())
        self.source.on_applied()
        self._relay.on_applied()
        self._follower.grant_credit()
        if not self._readiness.was_ready:
            self._readiness.has_changed()

    # -- Status ----------------------------------------------------------------------------------

    def status(self) -> Status:
        state = self._state
        status = self._readiness.status()
        # These defaults apply while the database is closed.
        status.update(
            {
                "suspect": False,
                "compared_index": None,
                "long_entry": None,
                "write_lock_holder": None,
            }
        )
        if self._components is not None:
            status.update(self._components.status())
        source_name = state.source_info.name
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
            "health": replica_health(
                state.machine, status["not_ready_reason"], source_name, state.problems.warnings()
            ),
        }

    def source_info(self) -> SourceInfo:
        state = self._state
        can_feed = not state.problems.blocking(Blocks.FEEDING)
        return SourceInfo(
            error=SourceInfo.NONE if can_feed else SourceInfo.OUT_OF_SERVICE,
            reason=not_ready_reason(state),
            name=state.machine,
            cluster_id=state.cluster_id,
            format_version=state.format_version,
            cluster_time_ms=state.cluster_time_ms() if state.has_cluster_time else 0,
            commit_index=state.commit_index,
            leader=state.leader,
            is_read_only=state.is_read_only,
        )

    def _tree_info(self) -> ReplicaInfo:
        state = self._state
        problem = ""
        if state.fault:
            problem = "has stopped applying entries"
        elif state.must_reopen.is_set():
            problem = "needs a snapshot of the database"
        return ReplicaInfo(
            applied_index=0 if state.snapshot_needed else state.applied_index,
            first_index=self._recent_entries.first_index,
            problem=problem,
            members=self._candidate_members(),
            has_lock_holders=self._has_lock_holders(),
        )

    def _candidate_members(self) -> Mapping[str, str]:
        """Return the URLs of the members that may be contacted, keyed by name.

        The members recorded in the database are used only if at least one of them also appears in
        `NODES` or `--follow`. Otherwise, this machine may be a clone of another site's replica,
        and it must not reconnect to that site.
        """
        recorded_members = self._state.members
        configured_members = self._state.settings.nodes
        configured_urls = {
            url.rstrip("/") for url in (*configured_members.values(), *self._follow_urls)
        }
        if configured_urls.isdisjoint(recorded_members.values()):
            return configured_members
        return recorded_members


class ReplicaComparer(Comparer):
    """Compares a replica's digests with its source's digests at each `Compare` entry.

    A source returns its digests only after its own comparison has confirmed them. A mismatch
    therefore means that the replica has diverged and must replace its database with a snapshot.
    """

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
