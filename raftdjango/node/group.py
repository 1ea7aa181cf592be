"""One replicated database on this node: its core, log, applier, workers and peers, wired together.

Everything here runs on the event loop.  Entries are opaque: their bytes pass from the local channel
through the core to the log, the peers and the applier, and only the applier looks inside.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raftcore.effects import RoleChanged
from raftcore.errors import InvariantViolation
from raftcore.messages import AppendEntries, Message
from raftcore.storage.wal import SEGMENT_BYTES
from raftcore.types import Role
from raftdjango.applier.restoring import FileMissing
from raftdjango.entries import LEVEL, member_name
from raftdjango.node.bootstrap.driver import Formation
from raftdjango.node.data_dir import with_cluster, write_identity
from raftdjango.node.free_space import is_full, shortage
from raftdjango.node.leadership_transfer import ask_to_lead, hand_over, until
from raftdjango.node.legacy_workers import Leases
from raftdjango.node.levels import Levels
from raftdjango.node.limits import (
    APPLY_QUEUE_BYTES_MAX,
    DRAIN_S,
    LOG_QUEUE_BYTES_MAX,
)
from raftdjango.node.membership import Membership
from raftdjango.node.proposals.forwarded import Forwards
from raftdjango.node.proposals.leader import Intake
from raftdjango.node.proposals.pending import SWEEP_S, Proposals, Reason, Refusal
from raftdjango.node.raft.applier_runner import ApplierRunner
from raftdjango.node.raft.compaction import Compaction
from raftdjango.node.raft.leader_facts import LeaderFacts, tell_members
from raftdjango.node.raft.log_writer import LogWriter
from raftdjango.node.raft.loop import Consensus, monotonic_ms
from raftdjango.node.raft.reads import BarrierReads, IndexReads
from raftdjango.node.snapshots.send import Copies
from raftdjango.node.startup_checks import sync_database
from raftdjango.node.status import group_status, lock_holder, not_ready_reason
from raftdjango.node.transport.port import Forward
from raftdjango.node.verify.compare import Comparing
from raftdjango.node.worker_socket.server import Channel
from raftdjango.node.worker_socket.sessions import WorkerSession
from raftdjango.wire.peer_pb2 import ForwardAnswer, LockMessage, MemberFacts
from raftdjango.wire.placement import NotAppended, Placement
from raftdjango.write_lock.node import Locks

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from raftcore.effects import SendSnapshot
    from raftcore.types import SnapshotMeta
    from raftdjango.node.bootstrap.decisions import Forming
    from raftdjango.node.raft.applier_runner import AppliedBatch
    from raftdjango.node.startup import OpenedGroup
    from raftdjango.node.transport.port import PeerItem, PeerTransport, Receiver

logger = logging.getLogger("raftdjango.node")

JOIN_S = 5.0
"""How long a stop waits for the log and applier threads to end what they are at."""
SNAPSHOT_META_S = 10.0
"""How long a thread waits for the loop to look into the core."""
COPIES_LEVEL = 2
"""Members of an earlier one cannot take copies of the database, so no log is compacted."""
FORM_TICKS = 4
"""Every so many sweeps the leader looks whether something of the forming is missing."""
CATCH_UP_S = 3600.0
"""After so long the leader is asked again what is committed, which may be more by then."""
TELL_TICKS = 20
"""Every so many sweeps the leader tells the others what it knows of all, and they tell it which level they
know, if the cluster is of a lower one: once a second."""
LOOK_S = 0.5
"""How often a group that cannot be opened looks for room."""
ROOM_TICKS = 100
"""Every so many sweeps, a multiple of those above, the file system is asked how much room is left."""


class Group:
    """See above.  `on_failure` is called when the node has to stop."""

    proposals: Proposals
    reads: IndexReads
    transport: PeerTransport
    locks: Locks
    forming: Forming

    def __init__(
        self,
        opened: OpenedGroup,
        *,
        transport: Callable[[Receiver], PeerTransport],
        on_failure: Callable[[str], None],
        on_behind: Callable[[str, int | None], None],
    ) -> None:
        """`on_behind` is told this group's name, and as of which index a copy of the database would do.

        0: it belongs to no cluster, and there is one.  None: it needs no copy, only to be opened anew.
        """
        loop = asyncio.get_running_loop()
        self._opened = opened
        self._loop = loop
        self._node_failure = on_failure
        self._on_behind = on_behind
        self.name = opened.name
        self.node_id = opened.node_id
        """What the consensus calls this node."""
        self.machine = member_name(opened.node_id)
        """What people call it."""
        self.database = opened.database
        self.command_bytes_max = opened.settings.transaction_bytes_max
        self.leader: str | None = None
        self.term = opened.store.hard_state.current_term
        self.role = Role.FOLLOWER
        self.applied_index = opened.state.applied_index
        self.stopping = False
        self.is_from_copy = False
        """Whether it was opened anew because another member's copy had replaced the database."""
        self.applier_fault = ""
        self.folders = (opened.settings.data_dir, opened.database.resolve().parent)
        self._room_bytes = SEGMENT_BYTES + 2 * self.command_bytes_max
        """To go on with after a full disk: the log's next file, and the largest entry there and in the database."""
        self.disk_low = ""
        """Said while there is little room in one of these."""
        self.disk_full = ""
        """Said from a write that found no room until the group is opened anew."""
        self._started = False
        self._closed = self._in_order = False
        self._ticks = 0
        self._ticker: asyncio.TimerHandle | None = None
        self._was_ready = False
        self.has_caught_up = False
        """Whether the database shows all that was committed when this node first heard of a leader."""
        self._is_catching_up = False
        self._role_since_ms = 0
        self._lacking: list[SendSnapshot] = []
        """Members that lack entries which this leader has no more; they are told with the next facts."""
        self.first_ready: asyncio.Future[None] = loop.create_future()
        """Done once the group has been ready for the first time."""
        self.log = LogWriter(
            opened.store,
            loop,
            on_persisted=lambda ticket: self.consensus.persisted(ticket),
            on_failure=self._on_log_failure,
            name=f"raft-log-{self.name}",
            now=self.now,
        )
        self.applier = ApplierRunner(
            opened.applier,
            loop,
            members=opened.read_members,
            on_applied=self._on_applied,
            on_fault=self._on_applier_fault,
            name=f"raft-apply-{self.name}",
            now=self.now,
        )
        self.winners = self.applier.winners
        self.core = opened.core
        self.consensus = Consensus(
            opened.core,
            loop,
            persist=self._persist,
            send=lambda to, message: self.transport.queue(to, message),
            flush=lambda: self.transport.flush(),
            apply=self.applier.put,
            compact=lambda effect: self.compaction.carry_out(effect),
            on_lacking=self._lacking.append,
            on_role=self._on_role,
            on_reads=lambda outcomes: self.reads.on_outcomes(outcomes),
            on_failure=self._on_core_failure,
        )
        self.group_commit = self.consensus.group_commit
        self.compaction = Compaction(
            opened.core,
            opened.store,
            sync_database=partial(sync_database, opened.database),
            touch=self.consensus.touch,
            on_failure=self._on_log_failure,
        )
        self.copies = Copies(opened.database, opened.group_dir, self._snapshot_meta)
        opened.applier.find_file = self.copies.given.find
        self.comparing = self.copies.comparing = Comparing(self, opened)
        self._intake = Intake(
            opened.core,
            command_bytes_max=self.command_bytes_max,
            overloaded=self._is_overloaded,
            now_ms=monotonic_ms,
            admit=lambda *proposal: self.locks.keeper.admit(*proposal),
        )
        self.locks = Locks(self, election_timeout_s=opened.settings.election_timeout_ms / 1000)
        self.forwards = Forwards(self)
        self.leader_facts = LeaderFacts()
        self.levels = Levels(opened.state.level)
        self.proposals = Proposals(self, now=self.now, held_up=self.held_up)
        barriers = BarrierReads(self.proposals, cluster_time_ms=self.cluster_time_ms, now=self.now)
        self.reads = IndexReads(self, barriers, now=self.now, held_up=self.held_up)
        self.leases = Leases(self.proposals, cluster_time_ms=self.cluster_time_ms)
        self.forming = opened.forming
        self.formation = Formation(opened.forming, self.proposals, on_formed=self._on_formed)
        self.formation.recall(
            opened.state.cluster_id or b"", opened.members, opened.store, self.applied_index
        )
        settings = opened.settings
        self.membership = Membership(
            self, url=settings.url, silent_ms=2 * settings.election_timeout_ms
        )
        self.transport = transport(self)
        self.channel = Channel(
            opened.settings.socket_path(self.name),
            command_bytes_max=self.command_bytes_max,
            session=partial(WorkerSession, self),
        )

    async def start(self) -> None:
        """Begin to serve workers and peers."""
        self._started = True
        self.log.start()
        self.applier.start()
        await self.transport.start()
        await self.channel.start()
        self.consensus.start()
        self.comparing.start()
        self._look_for_room()
        self._tick()

    async def stop(self) -> None:
        """Hand leadership over, let what is under way end, then stop.  Bounded in time."""
        self.locks.drain()
        await until(lambda: not self.locks.is_held_here, DRAIN_S)
        self.stopping = True
        refusal = Refusal(
            Reason.STOPPING, f"Node {self.machine} is being stopped; nothing was taken."
        )
        self.proposals.close(refusal)
        self.reads.close(refusal)
        self.group_commit.release()
        await hand_over(self)
        await until(lambda: not len(self.proposals), DRAIN_S)
        self._in_order = True
        await self.abandon()

    async def abandon(self) -> None:
        """Stop at once, in good order: everything durable stays so, nothing else is promised.

        Harmless when called again, also after a stop that was broken off.
        """
        if self._closed:
            return
        self.stopping = True
        if self._ticker is not None:
            self._ticker.cancel()
        self.consensus.stop()
        await self.channel.stop()
        if self._started:
            self._started = False
            await self.transport.stop()
        self.applier.stop()
        self.copies.close()
        self.comparing.stop()
        await self.compaction.stop()
        is_applied = await asyncio.to_thread(self.applier.join, JOIN_S)
        self.log.stop()
        disk_answers = await asyncio.to_thread(self.log.join, JOIN_S)
        if not self._closed:
            self._closed = True
            if disk_answers:
                self._opened.close(in_order=self._in_order, is_applying=not is_applied)
            else:
                logger.error(
                    "Group %s: the disk does not answer, so the raftnode ends without closing the log. Check the "
                    "disk. Nothing that was confirmed is lost.",
                    self.name,
                )

    async def wait_for_database(self, stop: asyncio.Event) -> bool:
        """Of a group that was given up: wait until no thread uses its database; False: told to stop before."""
        while not await asyncio.to_thread(self.applier.join, LOOK_S):
            if stop.is_set():
                return False
        await asyncio.to_thread(self._opened.applier.finish_checkpoint)
        self._opened.connection.close()
        return True

    # -- as workers see it ---------------------------------------------------------------------

    @property
    def cluster_id(self) -> bytes:
        """Empty until the cluster has formed."""
        return self.formation.cluster_id

    @property
    def shown_index(self) -> int:
        """The last entry that the database shows; the loop may not have heard of it."""
        return self._opened.applier.state.applied_index

    def now(self) -> float:
        """The clock of deadlines."""
        return time.monotonic()

    def cluster_time_ms(self) -> int:
        """Present estimate of cluster time."""
        return self.core.cluster_time_ms(monotonic_ms())

    @property
    def led_ms(self) -> int:
        """How long this node has had its present role."""
        return monotonic_ms() - self._role_since_ms

    @property
    def level(self) -> int:
        """The cluster's, as applied here."""
        return self.levels.level

    def status(self) -> dict[str, Any]:
        """What `raftctl status --json` prints."""
        return group_status(self, self._opened)

    # -- as proposals, reads and locks see it --------------------------------------------------

    @property
    def last_index(self) -> int:
        """The last entry in this node's log."""
        return self.core.last_index

    def held_up(self) -> str:
        """Name the process that keeps this node from applying entries; empty if none does."""
        return lock_holder(self, self._opened)

    @property
    def commit_index(self) -> int:
        """How far is committed, as this node knows."""
        return self.core.commit_index

    def read_index(self) -> int:
        """Begin a read of the core's."""
        return self.consensus.read_index()

    def append(self, proposal_id: bytes, command: bytes) -> Placement:
        """Append as the leader."""
        if self.consensus.stopped:  # The core still takes itself for the leader.
            return NotAppended.NOT_LEADER
        placement = self._intake.append(proposal_id, command)
        if not isinstance(placement, NotAppended):
            self.consensus.touch()
            self.locks.keeper.appended(proposal_id, placement[0], command)
        return placement

    def forward(self, to: str, proposal_id: bytes, command: bytes) -> None:
        """Send a proposal to the leader."""
        self.transport.send(to, Forward(proposal_id=proposal_id, command=command))

    def let_go(self, proposal_id: bytes) -> None:
        """Try again to append a proposal that was held back for a lock."""
        self.forwards.let_go(proposal_id)
        self.proposals.place(proposal_id)

    def send_back(self, proposal_id: bytes) -> None:
        """Tell the node of a proposal that was held back for a lock that it is not appended."""
        self.forwards.send_back(proposal_id)
        self.proposals.on_locked(proposal_id)

    def send_turn(self, to: str, item: LockMessage) -> None:
        """Send a message about locks to a peer."""
        self.transport.send(to, item)

    # -- as the transport sees it --------------------------------------------------------------

    def on_batch(self, sender: str, items: Sequence[PeerItem]) -> None:
        """Items from a peer."""
        for item in items:
            if isinstance(item, Message):
                # A follower that cannot keep up lets entries drop: the leader sends them again.
                if not (type(item) is AppendEntries and item.entries and self._is_overloaded()):
                    self.consensus.receive(item)
            elif isinstance(item, Forward):
                forward = partial(self._on_forward, sender, item)
                is_holders = item.proposal_id == self.locks.keeper.holder
                self.group_commit.add(forward, len(item.command), at_once=is_holders)
            elif isinstance(item, ForwardAnswer):
                self._on_forward_answer(item)
            elif isinstance(item, LockMessage):
                self.consensus.hurry(sender)
                self.locks.on_turn(sender, item)
            elif isinstance(item, MemberFacts):
                self.leader_facts.hear(sender, item, monotonic_ms())
                self._on_facts(item)
                if item.url:
                    self.membership.hear_address(sender, item.url)
                self.levels.hear(sender, item.level, self.now())

    def on_undelivered(self, to: str, items: Sequence[PeerItem]) -> None:
        """Items that may not have arrived."""
        for item in items:
            if isinstance(item, Forward):
                self.proposals.on_undelivered(item.proposal_id)

    def on_cut_off(self, to: str) -> None:
        """What was sent to this peer last may not have arrived."""
        if to == self.leader:
            self.proposals.on_cut_off()

    def on_gone(self, peer: str) -> None:
        """Nothing connects this node with the peer."""
        self.consensus.peer_gone(peer)
        self.locks.keeper.forget_node(peer)

    def on_no_member(self, applied_index: int) -> None:
        """This machine was removed while it was away, unless the other one is behind."""
        # The folder remembers the cluster, even if the database was lost.  A member that still takes in what
        # it lacks has a leader.
        was_member = self._opened.identity.cluster_id and self.leader is None
        if was_member and applied_index >= self.applied_index:
            self._node_failure(self.forming.removed)

    def _on_facts(self, facts: MemberFacts) -> None:
        self.compaction.hold(facts.held)
        if facts.members and facts.term == self.term and not facts.write_lock:
            ask_to_lead(self)
        for member in facts.members:
            # The leader may not know yet that this node has taken one.
            lacks = member.id == self.node_id and member.copy_from > self.applied_index
            if lacks and facts.term == self.term:
                self.take_copy(member.copy_from)

    def _on_forward(self, sender: str, item: Forward) -> None:
        self.consensus.hurry(sender)
        self.forwards.take(sender, item)

    def _on_forward_answer(self, item: ForwardAnswer) -> None:
        if item.result == ForwardAnswer.ACCEPTED:
            self.proposals.on_accepted(item.proposal_id, item.term, item.index)
        elif item.result == ForwardAnswer.TOO_LARGE:
            self.proposals.on_refused(item.proposal_id, too_large=True)
        else:
            self.proposals.on_not_appended(
                item.proposal_id, is_locked=item.result == ForwardAnswer.LOCKED
            )

    def _snapshot_meta(self, index: int) -> SnapshotMeta | None:
        """What a copy of the database at this index stands for; asked in a thread."""

        async def asked() -> SnapshotMeta | None:
            return self.core.snapshot_meta(index)

        return asyncio.run_coroutine_threadsafe(asked(), self._loop).result(SNAPSHOT_META_S)

    # -- as the core, the log and the applier see it -------------------------------------------

    def _persist(self, effect: Any) -> None:
        self.formation.on_persist(effect.entries)
        self.log.put(effect)

    def _on_applied(self, batch: AppliedBatch) -> None:
        self.applied_index = batch.last_index
        if batch.members:
            self.formation.on_members(batch.cluster_id, batch.members, batch.last_index)
            self.transport.on_members()
            if self.forming.evicted:
                self._node_failure(self.forming.evicted)
        for applied in batch.applied:
            if applied.proposal_id is not None:
                self._intake.applied(applied.proposal_id)
        if batch.hand_over_to not in {"", self.node_id} and self.role is Role.LEADER:
            self.give_way(batch.hand_over_to)
        self.proposals.on_applied(batch)
        self.levels.level = batch.level
        self.locks.on_applied()
        self.consensus.applied(batch.last_index)

    def _on_role(self, change: RoleChanged) -> None:
        if (change.role, change.term, change.leader) == (self.role, self.term, self.leader):
            return
        self.role, self.term, self.leader = change.role, change.term, change.leader
        self._role_since_ms = monotonic_ms()
        logger.log(
            # A machine that waits to be let in hears a leader now and then, and that is no news.
            logging.DEBUG if self.forming.is_left_out else logging.INFO,
            "Group %s: %s in term %d, leader: %s",
            self.name,
            change.role.name.lower().replace("_", "-"),
            change.term,
            member_name(change.leader) if change.leader else "none known",
        )
        self._intake.forget()
        self.locks.on_leader(self.core.membership.voters)
        self.forwards.let_all_go()
        self.proposals.on_leader()
        self.reads.on_leader()
        self._lead()

    def _on_formed(self, cluster_id: bytes) -> None:
        opened = self._opened
        if opened.identity.cluster_id != cluster_id:
            opened.identity = with_cluster(opened.identity, cluster_id)
            # Once in a cluster's life, so the loop may wait for the disk.
            write_identity(opened.group_dir, opened.identity)
            logger.info("Group %s: cluster %s has formed", self.name, cluster_id.hex())
        self.proposals.open()
        self.reads.open()

    def _on_full_disk(self, folder: Path) -> None:
        self.disk_full = f"the disk is full; it goes on by itself once {self._room_bytes >> 20} MiB are free in {folder}"
        self.disk_low = ""
        logger.critical("Group %s, node %s: %s.", self.name, self.machine, self.disk_full)
        self._refuse(f"Nothing was written: on node {self.machine} {self.disk_full}.")
        # What a leader does for the others it often learns from its own database.
        self.give_way()

    async def wait_for_room(self, stop: asyncio.Event) -> None:
        """Of a group that was given up, and cannot be opened anew on a full disk: tell workers why."""
        if not self.disk_full:
            self._on_role(RoleChanged(Role.FOLLOWER, self.term, None))
            self._on_full_disk(self.folders[0])
        with suppress(OSError):  # The socket needs a name on that disk, too.
            await self.channel.start()
        while not stop.is_set():
            await asyncio.sleep(LOOK_S)
            if not shortage(self.folders, self._room_bytes, 1):
                break
        await self.channel.stop()

    def _look_for_room(self) -> None:
        if self.disk_full:
            if not shortage(self.folders, self._room_bytes, 1):
                self.open_anew()
        elif self._ticks % ROOM_TICKS == 0:
            before, self.disk_low = self.disk_low, shortage(self.folders)
            if self.disk_low and not before:
                logger.warning("Group %s, node %s: %s.", self.name, self.machine, self.disk_low)

    def open_anew(self) -> None:
        """Go on from what is on disk."""
        self._on_behind(self.name, None)

    def take_copy(self, index_min: int = 1) -> None:
        """Have another member's copy take the place of this database, and open the group anew."""
        # The copy may be as of this index, and the log has to go on from there.
        self.compaction.end()
        self._on_behind(self.name, max(self.applied_index, index_min))

    def leave_service(self, why: str) -> None:
        """Take no writes until the group is opened anew; the log goes on, for the others."""
        logger.critical("Group %s, node %s: %s.", self.name, self.machine, why)
        self._refuse(f"Nothing was written: on node {self.machine} {why}.")
        self.give_way()

    def give_way(self, to: str | None = None) -> None:
        """Begin to hand leadership over, to this member or to any."""
        self._giving_way = asyncio.ensure_future(hand_over(self, to))

    def _refuse(self, why: str) -> None:
        refusal = Refusal(Reason.STOPPED_APPLYING, why)
        self.proposals.fail_all(refusal)
        self.reads.close(refusal)

    def _on_applier_fault(self, error: BaseException) -> None:
        folder = self.folders[1]
        if is_full(error, folder):
            # The core goes on: the log may have room for what a majority needs this node for.
            self._on_full_disk(folder)
            return
        self.applier_fault = f"{error}" or type(error).__name__
        if isinstance(error, FileMissing) and len(self.forming.members) > 1:
            logger.warning("Group %s: %s It takes another's copy.", self.name, error)
            self.take_copy(error.index)
            return
        logger.critical(
            "Group %s: node %s has stopped applying at index %d: %s Mend the cause and restart "
            "the raftnode; nothing is lost.",
            self.name,
            self.machine,
            self.applied_index,
            _sentence(self.applier_fault),
        )
        self._refuse(f"Node {self.machine} has stopped applying: {self.applier_fault}")

    def _on_log_failure(self, error: BaseException) -> None:
        self.consensus.stop()
        if is_full(error, folder := self.folders[0]):
            self._on_role(RoleChanged(Role.FOLLOWER, self.term, None))
            self._on_full_disk(folder)
            return
        self._node_failure(
            f"The log of group {self.name} could not be written: {_sentence(error)} The raftnode ends, since only a "
            "start can tell what is on the disk. Check the disk, then start the raftnode again."
        )

    def _on_core_failure(self, error: BaseException) -> None:
        logger.debug("The core of group %s failed", self.name, exc_info=error)
        if isinstance(error, InvariantViolation) and self.forming.is_left_out:
            # A machine that lost its disk can do nothing wrong any more, and waits for a place.  What to do
            # about it the members have said when they refused it.
            self.consensus.stop()
            return
        self._node_failure(f"Group {self.name} had to stop: {type(error).__name__}: {error}")

    # -- housekeeping --------------------------------------------------------------------------

    def _is_overloaded(self) -> bool:
        return (
            self.log.pending_bytes > LOG_QUEUE_BYTES_MAX
            or self.applier.pending_bytes > APPLY_QUEUE_BYTES_MAX
        )

    def _tick(self) -> None:
        self._ticker = self._loop.call_later(SWEEP_S, self._tick)
        if len(self.proposals):
            self.proposals.sweep()
        if len(self.reads):
            self.reads.sweep()
        self.locks.sweep()
        self._ticks += 1
        if self._ticks % FORM_TICKS == 0 or not self._was_ready:
            self._lead()
            self._tell_ready()
        if self._ticks % TELL_TICKS == 0:
            self._tell_members()
            self.membership.tell_address()
            if self.forming.is_left_out:
                self._on_behind(self.name, 0)
            # What is told to a former member reaches the machine that waits to take its place.
            if self.core.removed and not self.forming.is_left_out:
                self._node_failure(self.forming.removed)
            if self.level >= COPIES_LEVEL:
                self.compaction.look()
            self.copies.sweep(self._opened.applier.state.time_ms)
            self.comparing.tick(self.cluster_time_ms())
            self._look_for_room()

    def _lead(self) -> None:
        if self.role is Role.LEADER and not self.formation.is_complete and not self.stopping:
            self.formation.lead()

    def _tell_members(self) -> None:
        status = self.core.status(now_ms := monotonic_ms())
        if self.role is Role.LEADER:
            held = self.compaction.lead(status, self.led_ms)
            tell_members(status, self.transport.send, held=held)
            # Then the core tries again to send entries: a copy may be there.
            for effect in self._lacking:
                self.core.snapshot_sent(effect.to, effect.message, now_ms, ok=True)
                self.consensus.touch()
            self._lacking.clear()
            if self.formation.is_complete and not self.stopping:
                others = [each.id for each in status.members if each.id != self.node_id]
                self.levels.lead(others, self.proposals, self.now())
                self.membership.lead(status)
                self.consensus.touch()
        elif self.leader is None or self.level < LEVEL:
            # Without a leader to all: one that cannot call this node says so in its answer.
            others = [each.id for each in status.members if each.id != self.node_id]
            for member in others if self.leader is None else [self.leader]:
                self.transport.send(member, MemberFacts(term=self.term, level=LEVEL))

    def _catch_up(self) -> None:
        """Ask the leader what is committed: a node that lacks entries does not know how many."""
        if self.has_caught_up or self._is_catching_up or self.leader is None:
            return
        self._is_catching_up = True

        def refreshed(end: int | Refusal) -> None:
            self._is_catching_up = False
            self.has_caught_up = not isinstance(end, Refusal)
            self.locks.on_applied()

        self.reads.refresh(deadline=self.now() + CATCH_UP_S, refreshed=refreshed)

    def _tell_ready(self) -> None:
        self._catch_up()
        reason = not_ready_reason(self, self._opened)
        if self._was_ready and reason:
            logger.warning("Group %s is not ready: %s", self.name, reason)
        elif not self._was_ready and not reason:
            logger.info(
                "Group %s is ready at index %d, leader: %s",
                self.name,
                self.applied_index,
                member_name(self.leader or ""),
            )
        self._was_ready = not reason
        if self._was_ready and not self.first_ready.done():
            self.first_ready.set_result(None)


def _sentence(what: object) -> str:
    """With its full stop, which many messages have already."""
    return f"{what}".rstrip(".") + "."
