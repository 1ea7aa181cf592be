"""What workers ask over the local channel, and the answers.

A session begins with a hello that names group, database file and cluster: a worker whose settings
point elsewhere would read one database and write another.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.entries import VerdictKind, encode_verdict
from raftdjango.node.limits import CHANNEL_REQUESTS_MAX
from raftdjango.node.proposals.pending import Reason, Refusal
from raftdjango.wire import worker_pb2

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.applier import Applied
    from raftdjango.applier.winners import Winners
    from raftdjango.node.legacy_workers import Leases
    from raftdjango.node.proposals.pending import Proposals
    from raftdjango.node.raft.group_commit import GroupCommit
    from raftdjango.node.raft.reads import FreshReads
    from raftdjango.node.worker_socket.frames import Taken
    from raftdjango.node.worker_socket.server import Connection
    from raftdjango.write_lock.node import Locks

CHANNEL_VERSION = 1
WAIT_S_MAX = 3600.0
"""Longest wait that a worker can ask for."""


class Served(Protocol):
    """The group, as its workers see it."""

    name: str
    node_id: str
    database: Path
    command_bytes_max: int
    has_caught_up: bool
    group_commit: GroupCommit
    proposals: Proposals
    leases: Leases
    locks: Locks
    winners: Winners

    @property
    def reads(self) -> FreshReads: ...

    @property
    def cluster_id(self) -> bytes: ...

    @property
    def applied_index(self) -> int: ...

    def now(self) -> float: ...

    @property
    def level(self) -> int: ...

    def cluster_time_ms(self) -> int: ...

    def status(self) -> dict[str, Any]: ...


class WorkerSession:
    """The requests of one connection."""

    def __init__(self, group: Served, connection: Connection) -> None:
        self._group = group
        self._connection: Connection | None = connection
        self._welcome = False
        self._unanswered = 0
        self._locking: set[bytes] = set()
        """The transactions of this worker that have locks or wait for some: these end with it."""

    def request(self, taken: Taken) -> None:
        """Take one request."""
        connection, request = self._connection, taken.request
        if connection is None:
            return
        body = request.WhichOneof("body")
        if body == "hello":
            self._hello(request.sequence, request.hello)
            return
        handler = self._HANDLERS.get(body or "")
        if handler is None or not self._welcome:
            connection.malformed(request.sequence, "expected a hello first, then requests")
        elif self._unanswered >= CHANNEL_REQUESTS_MAX:
            connection.refuse(
                request.sequence, worker_pb2.Refusal.BUSY, "too many unanswered requests"
            )
        else:
            self._unanswered += 1
            wait_s = min(request.timeout_ms / 1000, WAIT_S_MAX)
            handler(self, taken, self._group.now() + wait_s)

    def closed(self) -> None:
        """The worker is gone."""
        self._connection = None
        for token in self._locking:
            self._group.locks.end(token)
        self._locking.clear()

    def _hello(self, sequence: int, hello: worker_pb2.Hello) -> None:
        group, connection = self._group, self._connection
        assert connection is not None
        if hello.version != CHANNEL_VERSION:
            connection.malformed(
                sequence,
                f"the worker speaks version {hello.version} of the local channel, the raftnode "
                f"{CHANNEL_VERSION}: restart both on the same release of raftdjango",
            )
            return
        if wrong := self._wrong(hello):
            connection.refuse(sequence, worker_pb2.Refusal.WRONG_DATABASE, wrong)
            connection.close()
            return
        self._welcome = True
        answer = self._answer(sequence)
        answer.welcome.cluster_id = group.cluster_id
        answer.welcome.node_id = group.node_id
        answer.welcome.transaction_bytes_max = group.command_bytes_max
        connection.answer(answer)

    def _wrong(self, hello: worker_pb2.Hello) -> str:
        group = self._group
        if hello.group != group.name:
            return f"this socket serves group {group.name!r}, the worker asks for {hello.group!r}"
        theirs, ours = Path(hello.database), group.database
        # Two names of one file are no mistake: a symbolic link, a mount.
        if theirs != ours and not _same_file(theirs, ours):
            return f"the worker uses database file {theirs}, the raftnode {ours}"
        if hello.cluster_id and group.cluster_id and hello.cluster_id != group.cluster_id:
            return (
                f"the worker's database file belongs to cluster {hello.cluster_id.hex()}, the "
                f"raftnode to {group.cluster_id.hex()}"
            )
        return ""

    def _propose(self, taken: Taken, deadline: float) -> None:
        def submit() -> None:
            try:
                self._submit(taken, deadline)
            except Exception:
                # A worker that hears nothing would wait in vain; this way it asks again.
                if self._connection is not None:
                    self._connection.close()
                raise

        is_holders = taken.request.propose.proposal_id == self._group.locks.keeper.holder
        self._group.group_commit.add(submit, len(taken.command), at_once=is_holders)

    def _submit(self, taken: Taken, deadline: float) -> None:
        propose = taken.request.propose
        sequence = taken.request.sequence
        if fault := taken.fault():
            if self._connection is not None:
                self._connection.malformed(sequence, fault)
            return

        def settled(end: Applied | Refusal) -> None:
            is_sent_back = isinstance(end, Refusal) and end.reason is Reason.LOCKED
            if propose.proposal_id in self._locking and not is_sent_back:
                self._locking.discard(propose.proposal_id)
                self._group.locks.end(propose.proposal_id)
            if isinstance(end, Refusal):
                self._refuse(sequence, end)
            else:
                self._outcome(sequence, end)

        self._group.proposals.submit(
            propose.proposal_id,
            taken.command,
            deadline=deadline,
            settled=settled,
            may_send_back=propose.may_send_back,
        )

    def _outcome(self, sequence: int, applied: Applied) -> None:
        group = self._group
        verdict = applied.verdict
        assert verdict is not None
        if self._connection is None:
            return
        answer = self._answer(sequence)
        outcome = answer.outcome
        outcome.verdict = encode_verdict(verdict)
        outcome.log_index = applied.index
        if verdict.kind is not VerdictKind.APPLIED:
            won = group.winners.find(applied.index, verdict)
            outcome.winner_index = won or group.applied_index
        self._send(answer)

    def _refresh(self, taken: Taken, deadline: float) -> None:
        sequence = taken.request.sequence

        def refreshed(end: int | Refusal) -> None:
            if isinstance(end, Refusal):
                self._refuse(sequence, end)
                return
            answer = self._answer(sequence)
            answer.refreshed.applied_index = end
            self._send(answer)

        by_entry = taken.request.refresh.by_entry
        self._group.reads.refresh(deadline=deadline, refreshed=refreshed, by_entry=by_entry)

    def _lease_keys(self, taken: Taken, deadline: float) -> None:
        sequence = taken.request.sequence

        def given(end: range | Refusal) -> None:
            if isinstance(end, Refusal):
                self._refuse(sequence, end)
                return
            answer = self._answer(sequence)
            answer.keys.range.first = end.start
            answer.keys.range.count = len(end)
            self._send(answer)

        request, group = taken.request, self._group
        group.leases.lease(
            request.lease_keys,
            timeout_ms=request.timeout_ms,
            deadline=deadline,
            given=given,
            in_turn=group.locks.is_held_by(self._locking),
        )

    def _take_turn(self, taken: Taken, deadline: float) -> None:
        sequence, take, group = taken.request.sequence, taken.request.take_turn, self._group

        def told(state: worker_pb2.LockState) -> None:
            if take.proposal_id not in group.locks:
                self._locking.discard(take.proposal_id)
            if state.stopping:
                self._refuse(sequence, Refusal(Reason.STOPPING, state.why))
            else:
                self._tell(sequence, state)

        if group.proposals.closed is not None:
            self._refuse(sequence, group.proposals.closed)
            return
        self._locking.add(take.proposal_id)
        group.locks.take(take, deadline=deadline, told=told)

    def _keep_turn(self, taken: Taken, deadline: float) -> None:
        state = self._group.locks.keep(taken.request.keep_turn.proposal_id)
        self._tell(taken.request.sequence, state)

    def _end_turn(self, taken: Taken, deadline: float) -> None:
        end, locks = taken.request.end_turn, self._group.locks
        if end.keep_rows:
            locks.unlock(end.proposal_id)
        else:
            self._locking.discard(end.proposal_id)
            locks.end(end.proposal_id)
        self._tell(taken.request.sequence, worker_pb2.LockState())

    def _tell(self, sequence: int, state: worker_pb2.LockState) -> None:
        answer = self._answer(sequence)
        answer.turn.CopyFrom(state)
        self._send(answer)

    def _get_status(self, taken: Taken, deadline: float) -> None:
        answer = self._answer(taken.request.sequence)
        answer.status.json = json.dumps(self._group.status())
        self._send(answer)

    def _answer(self, sequence: int) -> worker_pb2.Answer:
        group = self._group
        return worker_pb2.Answer(
            sequence=sequence,
            cluster_time_ms=group.cluster_time_ms(),
            level=group.level,
            time_may_lag=not group.has_caught_up,
        )

    def _send(self, answer: worker_pb2.Answer) -> None:
        self._unanswered -= 1
        if self._connection is not None:
            self._connection.answer(answer)

    def _refuse(self, sequence: int, refusal: Refusal) -> None:
        answer = self._answer(sequence)
        answer.refusal.reason = refusal.reason.value
        answer.refusal.message = refusal.message
        self._send(answer)

    _HANDLERS: dict[str, Callable[[WorkerSession, Taken, float], None]] = {
        "propose": _propose,
        "refresh": _refresh,
        "lease_keys": _lease_keys,
        "get_status": _get_status,
        "take_turn": _take_turn,
        "keep_turn": _keep_turn,
        "end_turn": _end_turn,
    }


def _same_file(first: Path, second: Path) -> bool:
    # stat() only: opening and closing the file would drop SQLite's locks on it.
    try:
        return first.samefile(second)
    except OSError:
        return False
