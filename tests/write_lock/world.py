"""Nodes with the product's locks and proposals, but no sockets or disks. Tests move the time."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from raftcore import NotLeader
from raftcore.types import Role
from raftdjango.applier import Applied
from raftdjango.entries import BlindDelete, Command, WriteSet, decode_command, encode_command
from raftdjango.node.proposals.pending import SWEEP_S, NodeRefusal, Reason
from raftdjango.node.proposals.write_path import WritePath
from raftdjango.node.raft.applier_runner import AppliedBatch
from raftdjango.node.transport.interface import Forward
from raftdjango.wire.peer_pb2 import LockMessage
from raftdjango.wire.worker_pb2 import LockRequest, LockState
from raftdjango.write_lock.leader import LockKeeper
from tests.node.nodes import NOTES, asking

NAMES = ("n1", "n2", "n3")
SENT_BACK = Reason.LOCKED


def deleting(*keys: int) -> WriteSet:
    """Return a write-set that deletes these notes."""
    return WriteSet(1, (BlindDelete(NOTES, tuple((key,) for key in keys)),))


class World:
    """Three nodes of which n1 leads, their one log, and the messages that are on their way."""

    def __init__(self) -> None:
        self.time = 100.0
        self.log: list[bytes] = []
        """The ids of the entries, all of which are committed."""
        self.mail: list[tuple[str, str, Any]] = []
        self.carry: Callable[[str, str, Any], Any] = lambda sender, to, item: item
        """Returns a message as it arrives, or None if it is lost."""
        self.nodes = {name: Node(self, name) for name in NAMES}
        self.elect("n1")

    @property
    def keeper(self) -> LockKeeper:
        return self.nodes[self.leader].locks.keeper

    def elect(self, leader: str, *, unaware: str = "") -> None:
        """Begin a term, of which the new leader learns first."""
        self.leader = leader
        for name in sorted(self.nodes, key=lambda name: name != leader):
            if name != unaware:
                self.nodes[name].follow(leader)
        self.settle()

    def silence(self, *names: str) -> None:
        """Lose every message that these nodes send, and no other."""
        self.carry = lambda sender, to, item: None if sender in names else item

    def settle(self) -> None:
        """Carry messages and apply entries until nothing is left to do."""
        while self.mail or any([node.apply() for node in self.nodes.values()]):  # noqa: C419
            if self.mail:
                sender, to, item = self.mail.pop(0)
                if (item := self.carry(sender, to, item)) is not None:
                    self.nodes[to].receive(sender, item)

    def pass_time(self, seconds: float) -> None:
        """Let nodes sweep as often as real ones do."""
        for _ in range(round(seconds / SWEEP_S)):
            self.time += SWEEP_S
            for node in self.nodes.values():
                node.proposals.sweep()
                node.locks.sweep()
            self.settle()


class Node:
    """Stands for the state, the Raft core and the transport of a group."""

    stopped = stopping = False

    def __init__(self, world: World, name: str) -> None:
        self.world, self.node_id = world, name
        self.leader: str | None = None
        self.role, self.term, self.applied_index = Role.FOLLOWER, 0, len(world.log)
        self.yields = self.looks_around = ""
        self.has_caught_up = self.applies = True
        self.process = ""
        """The process that keeps the applier waiting."""
        self.answered: dict[bytes, LockState] = {}
        """The last answer to each transaction, unless that said to go on waiting."""
        self.why: dict[bytes, str] = {}
        """The reason for waiting that each transaction last received."""
        self.ends: dict[bytes, int | Reason] = {}
        """The index of each proposal, or why it has none."""
        self._again: list[LockRequest] = []
        self.core = self
        self.membership = SimpleNamespace(voters=NAMES)
        self.writes = WritePath(
            self,
            self,
            send=self.send,
            queue=self.send,
            overloaded=lambda: False,
            held_up=lambda: self.process,
            command_bytes_max=1 << 20,
            election_timeout_s=1.0,
        )
        self.locks, self.forwards = self.writes.locks, self.writes.forwards
        self.proposals = self.writes.proposals
        self.proposals._rng.seed(1)
        self.proposals.open()

    # -- what its workers do

    def take(self, token: bytes, *keys: int, timeout_s: float = 60.0, **options: Any) -> bool:
        """Ask for notes or for the write lock; return whether the transaction has them by now."""
        self.answered.pop(token, None)
        self.ask(asking(token, *keys, **options), timeout_s)
        self.world.settle()
        return self.has(token)

    def ask(self, take: LockRequest, timeout_s: float = 60.0) -> None:
        def answered(state: LockState) -> None:
            assert take.proposal_id not in self.answered, "answered twice"
            if state.waiting:
                self.why[take.proposal_id] = state.why
                self._again.append(take)
            else:
                self.answered[take.proposal_id] = state

        self.locks.take(take, deadline=self.now() + timeout_s, answered=answered)

    def has(self, token: bytes) -> bool:
        return token in self.answered and self.answered[token].granted

    def end(self, token: bytes, *, keep_rows: bool = False) -> None:
        self._again = [take for take in self._again if take.proposal_id != token]
        (self.locks.unlock if keep_rows else self.locks.end)(token)
        self.world.settle()

    def write(self, proposal_id: bytes, body: Any = None, *, may_send_back: bool = True) -> None:
        """Propose a command, by default a write of the first note."""

        def settled(end: Applied | NodeRefusal) -> None:
            self.ends[proposal_id] = end.reason if isinstance(end, NodeRefusal) else end.index
            if self.ends[proposal_id] is not SENT_BACK:
                self.locks.end(proposal_id)

        self.ends.pop(proposal_id, None)
        command = encode_command(Command(proposal_id, 0, body or deleting(1)))
        deadline = self.now() + 60
        self.proposals.submit(
            proposal_id, command, deadline=deadline, settled=settled, may_send_back=may_send_back
        )
        self.world.settle()

    # -- what happens to it

    def follow(self, leader: str | None) -> None:
        self.leader, self.term = leader, self.term + 1
        self.role = Role.LEADER if leader == self.node_id else Role.FOLLOWER
        self.writes.on_leader()

    def receive(self, sender: str, item: Any) -> None:
        if isinstance(item, LockMessage):
            self.locks.on_lock_message(sender, item)
        elif isinstance(item, Forward):
            self.forwards.receive(sender, item)
        else:
            self.proposals.on_forward_answer(item)

    def apply(self) -> bool:
        """Let waiting workers ask again, and apply the log. Return whether there was work."""
        again, self._again = self._again, []
        for take in again:
            self.ask(take)
        log, first = self.world.log, self.applied_index + 1
        if not self.applies or first > len(log):
            return bool(again)
        applied = [Applied(at, log[at - 1], None, 0) for at in range(first, len(log) + 1)]
        self.applied_index = len(log)
        self.proposals.on_applied(AppliedBatch(applied, len(log), self.term, b"c", ()))
        self.locks.on_applied()
        return True

    # -- what the product's classes ask of it

    @property
    def last_index(self) -> int:
        return len(self.world.log)

    commit_index = last_index

    def now(self) -> float:
        return self.world.time

    def propose(self, command: bytes, now_ms: int) -> tuple[int, int]:
        if self.role is not Role.LEADER:
            raise NotLeader(self.leader)
        self.world.log.append(decode_command(command).proposal_id)
        return self.last_index, self.term

    def touch(self) -> None:
        pass

    def send(self, to: str, item: Any) -> None:
        if isinstance(item, LockMessage):  # The sender may change its own later.
            item = LockMessage.FromString(item.SerializeToString())
        self.world.mail.append((self.node_id, to, item))
