"""Builds and connects the parts of one replicated database on a replica, and gives its status."""

from __future__ import annotations

import asyncio
import logging
import time
from functools import partial
from typing import TYPE_CHECKING, Any

from raftdjango.node.database.copies import SnapshotSender
from raftdjango.node.database.long_entry import LongEntry
from raftdjango.node.database.sqlite_lock_holder import LOCK_WAIT_S, process_with_lock
from raftdjango.node.limits import DRAIN_S
from raftdjango.node.raft.leadership_transfer import until
from raftdjango.node.raft.state import outage_s
from raftdjango.node.replica.applied import Tail
from raftdjango.node.replica.comparing import Comparer
from raftdjango.node.replica.database import ReplicaDatabase
from raftdjango.node.replica.follower import Follower
from raftdjango.node.replica.relay import Relay
from raftdjango.node.replica.source import Source
from raftdjango.node.replica.state import ReplicaState
from raftdjango.node.replica.tree.exchange import Facts, TreeExchange
from raftdjango.node.status.readiness import READY_LAG_MAX
from raftdjango.node.status.summary import of_replica
from raftdjango.node.workers.server import WorkerSocket
from raftdjango.wire.peer_pb2 import CopyPart
from raftdjango.wire.replica_pb2 import SourceFacts

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from raftdjango.applier import Applier
    from raftdjango.conf import Settings
    from raftdjango.entries.feed import FeedEntry

logger = logging.getLogger("raftdjango.node")

TICK_S = 1.0


class ReplicaGroup:
    """The parts of one replicated database on a replica. Used only on the event loop."""

    def __init__(
        self,
        settings: Settings,
        name: str,
        database: Path,
        *,
        follow: Sequence[str],
        url: str,
        fail_node: Callable[[str], None],
    ) -> None:
        """`url` is where other replicas reach this one, or "" if it feeds none."""
        state = self.state = ReplicaState(name, settings.node_id, outage_s(settings))
        folder, self._nodes, self._fail_node = settings.group_dir(name), settings.nodes, fail_node
        self._database = ReplicaDatabase(
            state,
            database,
            folder,
            on_opened=self._on_opened,
            on_applied=self._on_applied,
            on_stopped=self._on_stopped,
        )
        self._relay = Relay(
            state,
            database,
            settings.transaction_bytes_max,
            status=self.status,
            held_up=self._held_up,
            is_applier_waiting=self._is_applier_waiting,
        )
        self._follower: Follower = Follower(
            settings,
            state,
            self._database,
            self._relay,
            on_failed=lambda url, why: self._tree.on_failed(url, why),
            on_change=self._on_change,
        )
        self._tree: TreeExchange = TreeExchange(
            state.machine,
            url,
            follow=follow,
            facts=self._tree_facts,
            ask=self._follower.ask,
            on_source=self._follower.set_source,
        )
        self._comparer = Comparer(
            state, database, folder, send=self._relay.send_own, on_different=self._database.differs
        )
        self._long_entry = LongEntry(name, self._database.current_entry, time.monotonic)
        self._tail = Tail()
        self._sender = SnapshotSender(database, folder, None)
        self.source = Source(
            settings,
            name,
            self._tail,
            facts=self._source_facts,
            session=partial(self._relay.open_session, is_greeted=True),
            copy_part=self._copy_part,
            answer_report=self._tree.answer,
        )
        self._worker_socket = WorkerSocket(
            settings.socket_path(name),
            command_bytes_max=settings.transaction_bytes_max,
            session=self._relay.open_session,
        )
        self._tasks: list[asyncio.Task[None]] = []
        self._was_ready = False
        self.first_ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    # -- starting and stopping -----------------------------------------------------------------

    async def start(self) -> None:
        """Begin to serve workers and to look for a source, or raise `StartRefused`."""
        self._database.open()
        await self._worker_socket.start()
        self._tasks = [asyncio.create_task(each) for each in (self._follower.run(), self._tick())]
        for task in self._tasks:
            task.add_done_callback(self._on_task_done)
        self._tree.start()

    async def drain(self) -> None:
        """Accept no more writes, and give those under way a moment to finish."""
        self.state.stopping = True
        await until(lambda: self._relay.is_idle, DRAIN_S)

    async def close(self) -> None:
        """Stop all parts at once, and close the database."""
        self.state.stopping = True
        self._tree.stop()
        self.source.close()
        self._sender.close()
        await self._worker_socket.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._comparer.stop()
        await self._database.close()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail_node(f"Group {self.state.name} cannot go on: {error}")

    # -- events --------------------------------------------------------------------------------

    def _on_opened(self, applier: Applier) -> None:
        self._tail.reset(self._database.received)
        self._comparer.watch(applier)

    def _on_applied(self, entries: Sequence[FeedEntry]) -> None:
        self._tail.extend(entries, self.source.needed_after())
        self.source.on_applied()
        self._relay.on_applied()
        self._follower.give_room()
        if not self._was_ready:
            self._check_readiness()

    def _on_stopped(self) -> None:
        self._follower.leave()
        self._comparer.stop()
        self.source.announce()
        self._sender.forget()
        self._check_readiness()

    def _on_change(self) -> None:
        self.source.announce()
        self._check_readiness()

    async def _tick(self) -> None:
        while True:
            # All groups tick at the same moments, so that the process wakes once for all.
            await asyncio.sleep(TICK_S - time.monotonic() % TICK_S)
            self._database.tick()
            self._long_entry.check()
            self._comparer.tick()
            self._sender.sweep()
            self._on_change()

    def _check_readiness(self) -> None:
        state, reason = self.state, self._not_ready_reason()
        if self._was_ready and reason and not state.stopping:
            logger.warning("Group %s is not ready: %s", state.name, reason)
        elif not self._was_ready and not reason:
            logger.info("Group %s is ready at index %d", state.name, state.applied.applied_index)
        self._was_ready = not reason
        if self._was_ready and not self.first_ready.done():
            self.first_ready.set_result(None)

    # -- what the replica says of itself -------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Return the facts that `raftctl status --json` prints."""
        state, reason = self.state, self._not_ready_reason()
        is_cut_off = state.leaderless_since is not None and not state.stopping
        return {
            "node": state.machine,
            "group": state.name,
            "cluster_id": (state.applied.cluster_id or b"").hex(),
            "role": "replica",
            "term": state.applied.applied_term,
            "leader": self._leader() or None,
            "level": state.applied.level,
            "commit_index": state.commit_index,
            "applied_index": state.applied.applied_index,
            "members": [],
            "expected": {},
            "ready": not reason,
            "not_ready_reason": reason,
            # As on a member, reads outlast a fault that all machines may share.
            "may_serve_reads": not reason or (is_cut_off and not self._unfit()),
            "read_only": state.is_read_only or bool(state.fault),
            "differs": state.needs_copy,
            "suspect": self._comparer.suspect_after is not None,
            "compared_index": self._comparer.confirmed[0] or None,
            "long_entry": self._long_entry.facts(),
            "write_lock_holder": self._held_up() or None,
            "replica": self._tree.status(),
            "health": of_replica(state.machine, reason, state.facts.name),
        }

    def _not_ready_reason(self) -> str:
        state = self.state
        applied_index = state.applied.applied_index
        if state.stopping:
            return "stopping"
        if state.link is None:
            return state.why_unfed()
        if holder := self._held_up():
            return f"the database's write lock is held by {holder}"
        if state.facts.reason:
            return f"its source {state.facts.name} is not ready: {state.facts.reason}"
        if applied_index < max(state.goal_index, state.commit_index - READY_LAG_MAX):
            return f"{state.commit_index - applied_index} committed entries are not applied yet"
        return ""

    def _unfit(self) -> str:
        """Return why the database must not be read or passed on, or ""."""
        state = self.state
        if state.fault or state.needs_copy or self._database.runner is None:
            return state.why_unfed()
        return ""

    def _leader(self) -> str:
        return self.state.facts.leader if self.state.link else ""

    def _source_facts(self) -> SourceFacts:
        state, unfit = self.state, self._unfit()
        return SourceFacts(
            refusal=SourceFacts.OUT_OF_SERVICE if unfit else SourceFacts.NONE,
            reason=self._not_ready_reason(),
            name=state.machine,
            cluster_id=state.applied.cluster_id,
            level=state.applied.level,
            cluster_time_ms=state.cluster_time_ms() if state.knows_time else 0,
            commit_index=state.commit_index,
            leader=self._leader(),
            is_read_only=state.is_read_only,
        )

    def _tree_facts(self) -> Facts:
        state = self.state
        problem = "has stopped applying" if state.fault else "needs a copy of the database"
        return Facts(
            applied_index=0 if state.needs_copy else state.applied.applied_index,
            first_index=self._tail.first_index,
            problem=problem if self._unfit() else "",
            members=state.members or self._nodes,
        )

    def _copy_part(self, request: CopyPart) -> CopyPart:
        """Answer another replica's request for digests or for a copy. Threads call this."""
        if request.compared:
            return self._comparer.answer(request.compared)
        if self._comparer.suspect_after is not None:
            return CopyPart(refusal="its database is being compared")
        return self._sender.part(request)

    def _is_applier_waiting(self) -> bool:
        since = self._database.runner and self._database.runner.locked_since
        return bool(since and time.monotonic() - since >= LOCK_WAIT_S)

    def _held_up(self) -> str:
        # The holder of the cluster's write lock may keep SQLite's lock for a while.
        is_held_up = self._is_applier_waiting() and not self._relay.is_held_here
        return process_with_lock(self._database.path) if is_held_up else ""
