"""Answers the requests that workers send over the worker socket.

A session begins with a hello that names the worker's group, database file and cluster. Without this
check, a worker with wrong settings would read one database and write to another.
"""

from __future__ import annotations

import json
import logging
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from raftdjango import __version__
from raftdjango.client.interface import as_sentence
from raftdjango.entries import ApplyResultKind, encode_apply_result
from raftdjango.entries.locked_rows import is_write
from raftdjango.node.limits import APP_REQUESTS_MAX
from raftdjango.node.problems import Blocks, Kind, describe_not_ready
from raftdjango.node.raft.proposals.pending import NodeRefusal, Reason
from raftdjango.wire import application_pb2
from raftdjango.wire.releases import app_too_old, is_supported

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.applier import Applied
    from raftdjango.node.app_socket.frames import ParsedRequest
    from raftdjango.node.app_socket.server import Answering
    from raftdjango.node.context import Context
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.replication import Replication
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.activity.exchange import ActivityExchange
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")

PROTOCOL_VERSION = 1
NO_MAJORITY = (
    "no leader has been known for some time, so most likely no majority of the nodes can be reached"
)
WAIT_S_MAX = 3600.0
"""The longest timeout that a worker can ask for."""


OLD_WORKER_S = 60.0
"""For how long the status tells of a refused worker, which may have ended since."""


class HasStatus(Protocol):
    def status(self) -> Status: ...


class Served(HasStatus, Protocol):
    """The parts of a member's `Group` that its workers use."""

    state: GroupState
    database: LocalDatabase
    raft: Replication
    activity: ActivityExchange


class AppSession:
    """Handles the requests of one connection. Used only on the event loop."""

    def __init__(self, connection: Answering, group: Served, *, is_greeted: bool = False) -> None:
        """With `is_greeted`, the worker is on a replica, which has checked its hello."""
        self._group, self._state, raft = group, group.state, group.raft
        self._group_commit, self._meter = raft.loop.group_commit, group.activity.meter
        self._proposals, self._locks, self._reads = raft.proposals, raft.locks, raft.reads
        self._connection: Answering | None = connection
        self._is_greeted = is_greeted
        self._unanswered = 0
        self._locking: set[bytes] = set()
        """The ids of this worker's transactions that hold or wait for locks."""

    def request(self, taken: ParsedRequest) -> None:
        """Check a request and pass it to its handler, which answers now or later."""
        connection, request = self._connection, taken.request
        if connection is None:
            return
        body = request.WhichOneof("body")
        if body == "hello":
            self._hello(request)
            return
        handler = self._HANDLERS.get(body or "")
        if handler is None or not self._is_greeted:
            connection.malformed(request.sequence, "expected a hello first, then requests")
        elif self._unanswered >= APP_REQUESTS_MAX:
            connection.refuse(
                request.sequence, application_pb2.ErrorResponse.BUSY, "too many unanswered requests"
            )
        else:
            self._unanswered += 1
            if request.lock_events:
                self._meter.on_notes(request.lock_events)
            wait_s = min(request.timeout_ms / 1000, WAIT_S_MAX)
            handler(self, taken, self._state.now() + wait_s)

    def closed(self) -> None:
        """Release the worker's locks, because its connection has ended."""
        self._connection = None
        for token in self._locking:
            self._meter.on_end(token)
            self._locks.end(token)
        self._locking.clear()

    def _hello(self, request: application_pb2.Request) -> None:
        state, connection = self._state, self._connection
        assert connection is not None
        if not is_supported(request.hello.release):
            self._report_old_worker(request.hello.release)
        if not check_hello(connection, request, state.name, state.database, state.cluster_id):
            return
        self._is_greeted = True
        answer = self._new_answer(request.sequence)
        answer.welcome.cluster_id = state.cluster_id
        answer.welcome.release = __version__
        answer.welcome.node_id = state.node_id
        answer.welcome.transaction_bytes_max = state.settings.transaction_bytes_max
        connection.answer(answer)

    def _report_old_worker(self, release: str) -> None:
        state = self._state
        message = app_too_old(release)
        if not state.problems[Kind.OLD_WORKER]:
            logger.error("Group %s: %s.", state.name, message)
        told_until = state.now() + OLD_WORKER_S
        state.problems.watch(Kind.OLD_WORKER, lambda: message if state.now() < told_until else "")

    def _propose(self, taken: ParsedRequest, deadline: float) -> None:
        asked_at = self._state.now()
        if self._locking:
            self._meter.on_end(taken.request.propose.proposal_id)

        def submit() -> None:
            try:
                self._submit(taken, asked_at, deadline)
            except Exception:
                # No answer will come. Closing the connection makes the worker ask again.
                if self._connection is not None:
                    self._connection.close()
                raise

        if self._state.is_read_only and taken.request.propose.proposal_id not in self._proposals:
            refusal = NodeRefusal(Reason.UNAVAILABLE, f"Nothing was written: {NO_MAJORITY}.")
            self._refuse(taken.request.sequence, self._proposals.closed or refusal)
            return
        has_write_lock = taken.request.propose.proposal_id == self._locks.manager.holder
        self._group_commit.add(submit, len(taken.command), at_once=has_write_lock)

    def _submit(self, taken: ParsedRequest, asked_at: float, deadline: float) -> None:
        propose = taken.request.propose
        sequence = taken.request.sequence
        if fault := taken.fault():
            if self._connection is not None:
                self._connection.malformed(sequence, fault)
            return

        is_blind = propose.fail_if_locked and propose.proposal_id not in self._locking
        if is_blind and propose.wait_while_applying and self._group.database.long_entry.index:
            # In the log it would wait without a limit. In the queue for the lock it can give up.
            self._refuse(sequence, NodeRefusal(Reason.LOCKED, "a long entry is being applied"))
            return

        writes = is_write(taken.command)

        def settled(result: Applied | NodeRefusal) -> None:
            is_sent_back = isinstance(result, NodeRefusal) and result.reason is Reason.LOCKED
            if propose.proposal_id in self._locking and not is_sent_back:
                self._locking.discard(propose.proposal_id)
                self._locks.end(propose.proposal_id)
            if isinstance(result, NodeRefusal):
                self._refuse(sequence, result)
            else:
                self._send_outcome(sequence, result)
                if result.result and result.result.kind is ApplyResultKind.APPLIED and writes:
                    self._meter.on_commit(asked_at)

        self._proposals.submit(
            propose.proposal_id,
            taken.command,
            deadline=deadline,
            settled=settled,
            fail_if_locked=propose.fail_if_locked,
            on_applying=partial(self._send_applying, sequence)
            if propose.wait_while_applying
            else None,
        )

    def _send_applying(self, sequence: int) -> None:
        if self._connection is not None:
            answer = self._new_answer(sequence)
            answer.applying.SetInParent()
            self._connection.answer(answer)

    def _send_outcome(self, sequence: int, applied: Applied) -> None:
        verdict = applied.result
        assert verdict is not None
        if self._connection is None:
            return
        answer = self._new_answer(sequence)
        outcome = answer.outcome
        outcome.apply_result = encode_apply_result(verdict)
        outcome.log_index = applied.index
        if verdict.kind is not ApplyResultKind.APPLIED:
            won = self._group.database.runner.winners.find(applied.index, verdict)
            outcome.winner_index = won or self._state.applied_index
        self._send(answer)

    def _refresh(self, taken: ParsedRequest, deadline: float) -> None:
        sequence = taken.request.sequence

        def refreshed(result: int | NodeRefusal) -> None:
            if isinstance(result, NodeRefusal):
                self._refuse(sequence, result)
                return
            answer = self._new_answer(sequence)
            answer.refreshed.applied_index = result
            self._send(answer)

        by_entry = taken.request.refresh.by_entry
        # `CommitUncertain.resolve()` asks by an entry, and means to wait for the end of an outage.
        if self._state.is_read_only and not by_entry:
            refusal = NodeRefusal(Reason.UNAVAILABLE, f"No fresh read is possible: {NO_MAJORITY}.")
            refreshed(self._proposals.closed or refusal)
            return
        self._reads.refresh(deadline=deadline, refreshed=refreshed, by_entry=by_entry)

    def _take_lock(self, taken: ParsedRequest, deadline: float) -> None:
        sequence, take = taken.request.sequence, taken.request.lock

        def answered(lock: application_pb2.LockState) -> None:
            if take.proposal_id not in self._locks:
                self._locking.discard(take.proposal_id)
            if lock.stopping:
                self._refuse(sequence, NodeRefusal(Reason.STOPPING, lock.reason))
            else:
                self._send_lock_state(sequence, lock)
            self._meter.on_lock_answer(take.proposal_id, lock)

        if self._proposals.closed is not None:
            self._refuse(sequence, self._proposals.closed)
            return
        if (reason := self._state.problems.blocking(Blocks.WRITES)) or self._state.is_read_only:
            answered(application_pb2.LockState(reason=as_sentence(reason or NO_MAJORITY)))
            return
        self._locking.add(take.proposal_id)
        self._meter.on_lock_request(take)
        self._locks.acquire(take, deadline=deadline, answered=answered)

    def _keep_lock(self, taken: ParsedRequest, deadline: float) -> None:
        lock = self._locks.keep(taken.request.keep_lock.proposal_id)
        self._send_lock_state(taken.request.sequence, lock)

    def _end_lock(self, taken: ParsedRequest, deadline: float) -> None:
        end, locks = taken.request.unlock, self._locks
        self._meter.on_end(end.proposal_id)
        if end.keep_rows:
            locks.unlock(end.proposal_id)
        else:
            self._locking.discard(end.proposal_id)
            locks.end(end.proposal_id)
        self._send_lock_state(taken.request.sequence, application_pb2.LockState())

    def _send_lock_state(self, sequence: int, lock: application_pb2.LockState) -> None:
        answer = self._new_answer(sequence)
        answer.lock_state.CopyFrom(lock)
        self._send(answer)

    def _get_status(self, taken: ParsedRequest, deadline: float) -> None:
        answer = self._new_answer(taken.request.sequence)
        group, wants_activity = self._group, taken.request.get_status.activity
        answer.status.json = json.dumps(
            group.activity.facts() if wants_activity else group.status()
        )
        self._send(answer)

    def _new_answer(self, sequence: int) -> application_pb2.Response:
        state = self._state
        return application_pb2.Response(
            sequence=sequence,
            cluster_time_ms=state.cluster_time_ms(),
            format_version=state.format_version,
            time_may_lag=not state.has_caught_up,
        )

    def _send(self, answer: application_pb2.Response) -> None:
        self._unanswered -= 1
        if self._connection is not None:
            self._connection.answer(answer)

    def _refuse(self, sequence: int, refusal: NodeRefusal) -> None:
        answer = self._new_answer(sequence)
        answer.error.reason = refusal.reason.value
        answer.error.message = refusal.message
        self._send(answer)

    _HANDLERS: dict[str, Callable[[AppSession, ParsedRequest, float], None]] = {
        "propose": _propose,
        "refresh": _refresh,
        "get_status": _get_status,
        "lock": _take_lock,
        "keep_lock": _keep_lock,
        "unlock": _end_lock,
    }


class ClosedSession:
    """Handles the requests of one connection while a member's database is closed."""

    def __init__(
        self, connection: Answering, context: Context, member: HasStatus, *, is_disk_full: bool
    ) -> None:
        self._connection, self._context, self._member = connection, context, member
        self._is_disk_full = is_disk_full

    def request(self, parsed: ParsedRequest) -> None:
        """Have the worker wait, unless only an operator can help."""
        context, request = self._context, parsed.request
        # The worker learns the cluster time anew before it relies on it.
        answer = application_pb2.Response(
            sequence=request.sequence,
            cluster_time_ms=1,
            time_may_lag=True,
            format_version=context.format_version,
        )
        match request.WhichOneof("body"):
            case "hello":
                answer.welcome.release = __version__
                answer.welcome.transaction_bytes_max = context.settings.transaction_bytes_max
            case "get_status":
                answer.status.json = json.dumps(self._member.status())
            case _:
                reason = describe_not_ready(
                    f"Node {context.machine}", self._member.status()["not_ready_reason"]
                )
                answer.error.reason, answer.error.message = (
                    (
                        application_pb2.ErrorResponse.STOPPED_APPLYING,
                        f"Nothing was written: {reason}",
                    )
                    if self._is_disk_full
                    else (application_pb2.ErrorResponse.STOPPING, reason)
                )
        self._connection.answer(answer)

    def closed(self) -> None:
        """Do nothing, since the worker holds no locks."""


def check_hello(
    connection: Answering,
    request: application_pb2.Request,
    group: str,
    database: Path,
    cluster_id: bytes,
) -> bool:
    """Return whether a worker may use this group. If not, refuse it and close its connection."""
    if not is_supported(request.hello.release):
        # With this reason, every release raises the message and keeps any doubt about a commit.
        message = f"{app_too_old(request.hello.release)}."
        connection.refuse(request.sequence, application_pb2.ErrorResponse.UNAVAILABLE, message)
        connection.close()
        return False
    if request.hello.version != PROTOCOL_VERSION:
        connection.malformed(
            request.sequence,
            f"the worker speaks version {request.hello.version} of the worker protocol, the "
            f"raftnode {PROTOCOL_VERSION}: restart both on the same release of raftdjango",
        )
        return False
    if wrong := _mismatch(request.hello, group, database, cluster_id):
        connection.refuse(request.sequence, application_pb2.ErrorResponse.WRONG_DATABASE, wrong)
        connection.close()
    return not wrong


def _mismatch(hello: application_pb2.Hello, group: str, ours: Path, cluster_id: bytes) -> str:
    """Describe how the worker's database differs from this group's, or return ""."""
    if hello.group != group:
        return f"this socket serves group {group!r}, the worker asks for {hello.group!r}"
    theirs = Path(hello.database)
    # One file may have two paths, through a symbolic link or a mount.
    if theirs != ours and not _same_file(theirs, ours):
        return f"the worker uses database file {theirs}, the raftnode {ours}"
    if hello.cluster_id and cluster_id and hello.cluster_id != cluster_id:
        return (
            f"the worker's database file belongs to cluster {hello.cluster_id.hex()}, the "
            f"raftnode to {cluster_id.hex()}"
        )
    return ""


def _same_file(first: Path, second: Path) -> bool:
    # Only call stat(): opening and closing the file would release SQLite's locks on it.
    try:
        return first.samefile(second)
    except OSError:
        return False
