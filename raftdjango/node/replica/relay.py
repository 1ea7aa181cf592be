"""Answers a replica's workers, by passing their requests to its source.

A member's ordinary session decides each request. An answer that names a log index is held until
this database shows that entry, as it would be on a member. So the levels of freshness, the write
lock and reading one's own writes need nothing else.

If the source is lost, the connections with an open request are closed. Their workers ask again, as
they do after a restart of their raftnode, and a proposal's id keeps it from being applied twice.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango import __version__
from raftdjango.node.app_socket.sessions import WAIT_S_MAX, check_hello
from raftdjango.node.raft.proposals.pending import PROGRESS_NOTICE_S
from raftdjango.wire.application_pb2 import (
    ErrorResponse,
    KeepLock,
    LockState,
    Request,
    Response,
    Unlock,
)
from raftdjango.wire.replica_pb2 import Frame, Relayed
from raftdjango.write_lock.fairness import LockFairness
from raftdjango.write_lock.node import LAG_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.app_socket.frames import ParsedRequest
    from raftdjango.node.app_socket.server import Responder
    from raftdjango.node.replica.state import ReplicaState
    from raftdjango.wire.status import Status

LAPSE_S = 0.5
"""A replica that cannot use a first grant of the write lock within this time gives it back."""
HOLDER_S = 1.0
"""A holder of the write lock that has not been heard for this long no longer counts as one."""
OWN_SESSION = 0
"""The session of the replica's own requests. Their answers are dropped."""
LAGS = "This replica has not caught up with the cluster."


@dataclass(eq=False)
class Relay:
    """The sessions of one group's workers, and of the workers of the replicas that follow it."""

    state: ReplicaState
    status: Callable[[], Status]
    sessions: dict[int, RelaySession] = field(default_factory=dict)
    holding: set[RelaySession] = field(default_factory=set)
    """The sessions that hold an answer back."""
    holder: tuple[bytes, float] = (b"", 0.0)
    """The transaction that has the write lock through this replica, and when it was last heard."""
    lock_after: int = 0
    """No request for the write lock is passed on before this entry is applied."""
    turns: LockFairness = field(default_factory=lambda: LockFairness(LAPSE_S))
    _numbers: itertools.count[int] = field(default_factory=lambda: itertools.count(1))

    @property
    def is_held_here(self) -> bool:
        """Whether a worker has the write lock through this replica."""
        token, heard_at = self.holder
        return bool(token) and time.monotonic() - heard_at < HOLDER_S

    @property
    def is_idle(self) -> bool:
        """Whether no worker waits for an answer or has the write lock."""
        return not self.is_held_here and not any(each.open for each in self.sessions.values())

    def held_up(self) -> str:
        """Name the process that keeps the applier waiting, or return ""."""
        return self.state.local.held_up() if self.state.local else ""

    def measure_lateness(self) -> None:
        """Compare the database with the source's, which has applied all that it has sent."""
        state = self.state
        if state.local is not None:
            self.turns.on_peer_applied(state.local.received.index, state.applied_index, state.now())

    def open_session(self, connection: Responder, *, is_greeted: bool = False) -> RelaySession:
        """Return the session for a new connection."""
        number = next(self._numbers)
        session = self.sessions[number] = RelaySession(self, number, connection, is_greeted)
        return session

    def send(self, session: int, message: bytes) -> None:
        """Send a request to the source. An empty one ends the session, after its last request."""
        if self.state.link is not None:
            frame = Frame(relayed=Relayed(session=session, message=message))
            self.state.link.send(frame, in_order=not message)

    def send_own(self, request: Request) -> None:
        """Send a request of the replica itself."""
        request.sequence = next(self._numbers)
        self.send(OWN_SESSION, request.SerializeToString())

    def give_back(self, token: bytes) -> None:
        """Have the source end a transaction's write lock, or its request for that."""
        self.send_own(Request(unlock=Unlock(proposal_id=token, keep_rows=True)))

    def on_relayed(self, relayed: Relayed) -> None:
        """Handle an answer from the source, or the end of a session there."""
        if (session := self.sessions.get(relayed.session)) is None:
            return
        if relayed.message:
            session.on_answer(Response.FromString(relayed.message))
        else:
            session.connection.close()

    def on_applied(self) -> None:
        """Pass on the answers whose entries the database shows now."""
        self.turns.on_applied(self.state.applied_index, self.state.now())
        for session in list(self.holding):
            session.release()

    def on_source_lost(self) -> None:
        """Have the workers ask again. Their locks have ended with the stream."""
        self.holder, self.lock_after = (b"", 0.0), 0
        for session in list(self.sessions.values()):
            if session.open:
                session.connection.close()


@dataclass(slots=True, eq=False)
class _Open:
    """A request that the worker has no answer to yet."""

    request: Request
    """The request, without its command."""
    deadline: float
    answer: Response | None = None
    """The answer that is held back, until the database shows `index`."""
    index: int = 0
    granted_at: float = 0.0
    timer: asyncio.TimerHandle | None = None


class RelaySession:
    """Handles the requests of one connection. Used only on the event loop."""

    def __init__(
        self,
        relay: Relay,
        number: int,
        connection: Responder,
        is_greeted: bool,  # noqa: FBT001
    ) -> None:
        self._relay, self._state = relay, relay.state
        self._number = number
        self.connection = connection
        self._is_greeted = self._is_of_replica = is_greeted
        self._has_relayed = False
        self._is_queued = False
        """Whether the source has the worker's request for the write lock in the queue."""
        self._lapsed = b""
        """The last transaction whose grant was given back."""
        self.open: dict[int, _Open] = {}
        """The open requests by their sequence numbers."""

    def request(self, parsed: ParsedRequest) -> None:
        """Answer a request here, or pass it on."""
        request, relay = parsed.request, self._relay
        body, wanted = request.WhichOneof("body"), request.get_status
        if self._number not in relay.sessions:
            return
        if body == "hello":
            self._hello(request)
        elif body is None or not self._is_greeted:
            self.connection.reject_malformed(
                request.sequence, "expected a hello first, then requests"
            )
        elif body == "get_status" and not (wanted.activity or wanted.of_member):
            self._send(request, Response(status={"json": json.dumps(relay.status())}))
        elif (declined := self._decline(request, body)) is not None:
            self._send(request, declined)
        else:
            self._pass_on(request, body)

    def closed(self) -> None:
        """Have the worker's locks released, because its connection has ended."""
        relay = self._relay
        relay.holding.discard(self)
        while self.open:
            if timer := self.open.popitem()[1].timer:
                timer.cancel()
        if relay.sessions.pop(self._number, None) and self._has_relayed:
            relay.send(self._number, b"")

    def _hello(self, request: Request) -> None:
        state = self._state
        # A copy may have brought another cluster's id into the file just now.
        cluster_id = b"" if state.must_reopen.is_set() else state.cluster_id
        if check_hello(self.connection, request, state.name, state.database, cluster_id):
            self._is_greeted = True
            answer = Response()
            answer.welcome.release = __version__
            answer.welcome.cluster_id, answer.welcome.node_id = cluster_id, state.machine
            answer.welcome.transaction_bytes_max = state.settings.transaction_bytes_max
            self._send(request, answer)

    def _decline(self, request: Request, body: str) -> Response | None:
        """Return the answer to a request that cannot be passed on now, or else None."""
        state, relay = self._state, self._relay
        if body in {"keep_lock", "unlock"}:
            return None if state.link else Response(lock_state=LockState())
        token = request.propose.proposal_id or request.lock.proposal_id
        if state.stopping and not (token and token == relay.holder[0]):
            return _refusal(ErrorResponse.STOPPING, f"Replica {state.machine} is being stopped.")
        if state.link is None:
            explanation = f"Replica {state.machine} is not ready: {state.why_unfed().rstrip('.')}."
        elif body != "get_status" and (process := relay.held_up()):
            explanation = f"The local database's write lock is held by {process}."
        else:
            return None
        # `CommitUncertain.resolve()` asks by an entry, and means to wait for the end of an outage.
        if not (state.fault or state.is_read_only) or request.refresh.by_entry:
            return _refusal(ErrorResponse.BUSY, explanation)
        if body == "lock":
            return Response(lock_state=LockState(reason=explanation))
        return _refusal(ErrorResponse.UNAVAILABLE, f"Nothing was written: {explanation}")

    def _pass_on(self, request: Request, body: str) -> None:
        state, relay = self._state, self._relay
        deadline = time.monotonic() + min(request.timeout_ms / 1000, WAIT_S_MAX)
        pending = self.open[request.sequence] = _Open(request, deadline)
        if body == "lock" and not request.lock.rows:
            needed = max(relay.lock_after, state.commit_index - LAG_MAX)
            if state.applied_index < needed or relay.turns.is_backing_off(state.now()):
                # All other writers would wait for this machine. The worker asks again.
                if self._is_queued:
                    self._is_queued = False
                    relay.give_back(request.lock.proposal_id)
                self._hold(pending, self._keep_waiting(), needed)
                return
            if not self._is_of_replica:
                request.lock.holder += f" of replica {state.machine}"
        if relay.holder[0] in {request.propose.proposal_id, request.unlock.proposal_id}:
            relay.holder = b"", 0.0
        self._has_relayed = True
        relay.send(self._number, request.SerializeToString())
        if body == "propose":
            pending.request = Request(
                sequence=request.sequence,
                propose={"wait_while_applying": request.propose.wait_while_applying},
            )

    # -- answers ---------------------------------------------------------------------------------

    def on_answer(self, answer: Response) -> None:
        """Pass on an answer from the source, now or when the database shows its entry."""
        if not answer.time_may_lag and answer.cluster_time_ms:
            self._state.note_time(answer.cluster_time_ms)
        if (pending := self.open.get(answer.sequence)) is None:
            return
        request, relay, lock = pending.request, self._relay, answer.lock_state
        if answer.HasField("applying"):
            self._send(request, answer)
            return
        self._is_queued, pending.granted_at = lock.waiting, self._state.now()
        if request.HasField("keep_lock") and lock.granted:
            relay.holder = request.keep_lock.proposal_id, time.monotonic()
            # A holder that has written blocks this machine's applier, and so all fresh reads.
            lock.wanted |= self._state.stopping or bool(
                relay.state.local and relay.state.local.is_locked
            )
        index = max(
            answer.outcome.log_index,
            answer.outcome.winner_index,
            answer.refreshed.applied_index,
            lock.index if lock.granted and not request.lock.at_once else 0,
        )
        if index <= self._state.applied_index:
            self._finish(pending, answer)
        else:
            self._hold(pending, answer, index)

    def _hold(self, pending: _Open, answer: Response, index: int) -> None:
        pending.answer, pending.index = answer, index
        self._relay.holding.add(self)
        delay_s = PROGRESS_NOTICE_S
        if _grants_write_lock(pending.request, answer):
            delay_s = min(delay_s, self._patience_left_s(pending))
        pending.timer = asyncio.get_running_loop().call_later(delay_s, self._on_late, pending)

    def _patience_left_s(self, pending: _Open) -> float:
        """Return for how much longer a grant of the write lock may be held back."""
        now, is_repeated = self._state.now(), pending.request.lock.proposal_id == self._lapsed
        return (
            pending.granted_at
            + self._relay.turns.grant_timeout_s(now, is_repeated=is_repeated)
            - now
        )

    def _keep_waiting(self) -> Response:
        """Return the answer to a worker whose turn has to wait for this replica."""
        turns, now = self._relay.turns, self._state.now()
        turns.on_delayed(now)
        explanation = LAGS
        if turns.is_slow:
            explanation = (
                f"This replica applies writes {turns.lateness_s(now):.1f} s later than the other "
                "nodes. Check its disk."
            )
        return Response(lock_state=LockState(waiting=True, reason=explanation))

    def release(self) -> None:
        """Send the held answers whose entries the database shows now."""
        for pending in list(self.open.values()):
            if pending.answer is not None and pending.index <= self._state.applied_index:
                self._finish(pending, pending.answer)

    def _on_late(self, pending: _Open) -> None:
        """Go on holding an answer, or answer otherwise, because its entry is slow to come."""
        request, answer, relay = pending.request, pending.answer, self._relay
        assert answer is not None
        token, now = request.lock.proposal_id, self._state.now()
        if _grants_write_lock(request, answer) and self._patience_left_s(pending) > 0:
            # Neither the source nor the worker would bear the silence.
            relay.send_own(Request(keep_lock=KeepLock(proposal_id=token)))
            self._send(request, Response(applying={}))
            relay.turns.on_delayed(now)
            self._hold(pending, answer, pending.index)
        elif _grants_write_lock(request, answer):
            relay.lock_after, self._lapsed = max(relay.lock_after, pending.index), token
            relay.give_back(token)
            relay.turns.on_grant_settled(pending.index, now - pending.granted_at, now)
            self._finish(pending, self._keep_waiting())
        elif answer.lock_state.waiting:
            self._finish(pending, answer)
        elif request.propose.wait_while_applying and not relay.held_up():
            self._send(request, Response(applying={}))
            pending.deadline = max(pending.deadline, time.monotonic() + PROGRESS_NOTICE_S)
            self._hold(pending, answer, pending.index)
        elif time.monotonic() < pending.deadline:
            self._hold(pending, answer, pending.index)
        elif request.HasField("lock"):
            self._finish(pending, Response(lock_state=LockState(reason=LAGS)))
        else:
            reason = (
                ErrorResponse.UNCERTAIN
                if request.HasField("propose")
                else ErrorResponse.UNAVAILABLE
            )
            explanation = (
                f"Replica {self._state.machine} could not apply entry {pending.index} in time"
            )
            if process := relay.held_up():
                explanation += f": the local database's write lock is held by {process}"
            self._finish(pending, _refusal(reason, f"{explanation}."))

    def _finish(self, pending: _Open, answer: Response) -> None:
        del self.open[pending.request.sequence]
        if pending.timer is not None:
            pending.timer.cancel()
        if not self.open:
            self._relay.holding.discard(self)
        if _grants_write_lock(pending.request, answer):
            now = self._state.now()
            self._relay.holder = pending.request.lock.proposal_id, now
            self._relay.turns.on_grant_settled(
                answer.lock_state.index, now - pending.granted_at, now
            )
        self._send(pending.request, answer)

    def _send(self, request: Request, answer: Response) -> None:
        state = self._state
        answer.sequence, answer.format_version = request.sequence, state.format_version
        answer.cluster_time_ms, answer.time_may_lag = state.cluster_time_ms(), not state.knows_time
        self.connection.respond(answer)


def _grants_write_lock(request: Request, answer: Response) -> bool:
    return answer.lock_state.granted and request.HasField("lock") and not request.lock.rows


def _refusal(reason: ErrorResponse.Reason, message: str) -> Response:
    return Response(error=ErrorResponse(reason=reason, message=message))
