"""Relay requests from a replica's application processes to the replica's source.

Each request is ultimately handled by an ordinary session on a member. If the response refers to a
log index, the replica defers the response until the local database has applied that entry, just as
a member would. As a result, consistency levels, the write lock and read-your-writes consistency
work on a replica without any further support.

If the source is lost, every connection that has a pending request is closed. The application
processes then retry, as they do after a raftnode restart. A retried proposal keeps its id, so it
cannot be applied twice.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango import __version__
from raftdjango.formats.wire.application_pb2 import (
    ErrorResponse,
    KeepLock,
    LockState,
    Request,
    Response,
    Unlock,
)
from raftdjango.formats.wire.legacy_texts import NOTHING_WRITTEN
from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S
from raftdjango.formats.wire.replica_pb2 import Frame, Relayed
from raftdjango.node.app_socket.sessions import REQUEST_TIMEOUT_S_MAX, check_hello
from raftdjango.node.problems import describe_not_ready, join_sentences
from raftdjango.node.raft.proposals.pending import PROGRESS_NOTICE_INTERVAL_S
from raftdjango.node.write_lock.fairness import LockFairness
from raftdjango.node.write_lock.node import LAG_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.app_socket.frames import ParsedRequest
    from raftdjango.node.app_socket.server import Responder
    from raftdjango.node.replica.state import ReplicaState

GRANT_TIMEOUT_S = 0.5
"""Default time allowed for a replica to catch up after it is granted the write lock. When this time
expires, the replica releases the lock. `LockFairness` may adjust this timeout."""
HOLDER_TIMEOUT_S = 1.0
"""Time without a renewal after which a transaction no longer counts as the write lock's holder."""
INTERNAL_SESSION = 0
"""The session number for the replica's own requests. Responses on this session are discarded."""
NOT_CAUGHT_UP = "This replica has not caught up with the cluster."


@dataclass(eq=False)
class Relay:
    """Tracks a group's sessions, both local and relayed from downstream replicas."""

    state: ReplicaState
    status: Callable[[], Status]
    sessions: dict[int, RelaySession] = field(default_factory=dict)
    deferring_sessions: set[RelaySession] = field(default_factory=set)
    """The sessions that have a deferred response."""
    holder_token: bytes = b""
    """The token of the transaction that holds the write lock through this replica, if any."""
    holder_seen_at: float = 0.0
    """The time at which the holder last acquired or renewed the write lock."""
    rows_renewed_at: dict[bytes, float] = field(default_factory=dict)
    """The time at which each running transaction last acquired or renewed row locks."""
    lock_index_min: int = 0
    """Requests for the write lock are not relayed until the entry at this index is applied."""
    fairness: LockFairness = field(default_factory=lambda: LockFairness(GRANT_TIMEOUT_S))
    _id_counter: itertools.count[int] = field(default_factory=lambda: itertools.count(1))

    @property
    def is_held_here(self) -> bool:
        """Whether an application process holds the write lock through this replica."""
        return bool(self.holder_token) and time.monotonic() - self.holder_seen_at < HOLDER_TIMEOUT_S

    @property
    def is_idle(self) -> bool:
        """Whether no application process is waiting for a response or holding the write lock."""
        if self.is_held_here:
            return False
        return not any(session.pending for session in self.sessions.values())

    def has_holders(self) -> bool:
        """Return whether any transaction holds the write lock or row locks through this replica."""
        self._expire_rows()
        return self.is_held_here or bool(self.rows_renewed_at)

    def on_rows_renewed(self, token: bytes) -> None:
        """Record that a transaction has acquired or renewed row locks."""
        self._expire_rows()
        self.rows_renewed_at[token] = self.state.now()

    def _expire_rows(self) -> None:
        expired_at = self.state.now() - ROW_LOCK_TIMEOUT_S
        self.rows_renewed_at = {
            token: time_s for token, time_s in self.rows_renewed_at.items() if time_s > expired_at
        }

    def set_holder(self, token: bytes, now: float) -> None:
        """Record that a transaction has acquired or renewed the write lock."""
        self.holder_token = token
        self.holder_seen_at = now

    def clear_holder(self) -> None:
        """Record that no transaction holds the write lock through this replica."""
        self.holder_token = b""
        self.holder_seen_at = 0.0

    def describe_blocked_applier(self) -> str | None:
        """Return a message naming the process that blocks the applier, or None if not blocked."""
        database = self.state.local
        if database is not None and (process := database.sqlite_lock_holder()):
            return f"The local database's write lock is held by {process}."
        return None

    def measure_apply_delay(self) -> None:
        """Measure this replica's apply lag relative to its source.

        A source only sends entries that it has applied, so the last received index stands in for
        the source's applied index.
        """
        state = self.state
        if state.local is not None:
            received_index = state.local.received.index
            self.fairness.on_peer_applied(received_index, state.applied_index, state.now())

    def open_session(self, connection: Responder, *, has_valid_hello: bool = False) -> RelaySession:
        """Create and return the session for a new connection."""
        number = next(self._id_counter)
        session = RelaySession(self, number, connection, has_valid_hello=has_valid_hello)
        self.sessions[number] = session
        return session

    def send(self, session_number: int, message: bytes) -> None:
        """Send an encoded request to the source."""
        if self.state.link is not None:
            frame = Frame(relayed=Relayed(session=session_number, message=message))
            self.state.link.send(frame, in_order=False)

    def close_upstream(self, session_number: int, *, keeps_rows: bool) -> None:
        """Close a session on the source, without overtaking the session's last request."""
        if self.state.link is not None:
            frame = Frame(relayed=Relayed(session=session_number, keeps_rows=keeps_rows))
            self.state.link.send(frame, in_order=True)

    def send_internal(self, request: Request) -> None:
        """Send a request on behalf of the replica itself."""
        request.sequence = next(self._id_counter)
        self.send(INTERNAL_SESSION, request.SerializeToString())

    def release_write_lock(self, token: bytes) -> None:
        """Ask the source to release a transaction's write lock or to cancel its lock request."""
        self.send_internal(Request(unlock=Unlock(proposal_id=token, keep_rows=True)))

    def on_relayed(self, relayed: Relayed) -> None:
        """Handle a response from the source. An empty message means that the session was closed."""
        session = self.sessions.get(relayed.session)
        if session is None:
            return
        if relayed.message:
            session.on_response(Response.FromString(relayed.message))
        else:
            session.connection.close()

    def on_applied(self) -> None:
        """Send the deferred responses whose entries have now been applied."""
        self.fairness.on_applied(self.state.applied_index, self.state.now())
        for session in list(self.deferring_sessions):
            session.send_ready_responses()

    def on_source_lost(self) -> None:
        """Close the connections that have pending requests, so that their clients retry.

        The source releases the write lock when the stream closes, but row locks last.
        """
        self.clear_holder()
        self.lock_index_min = 0
        for session in list(self.sessions.values()):
            if session.pending:
                session.connection.close()


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """A request whose response has not been sent to the application process yet."""

    request: Request
    """The request. For a proposal, the command is discarded once it has been relayed."""
    deadline: float
    response: Response | None = None
    """The response that is deferred until the entry at `index` has been applied."""
    index: int = 0
    granted_at: float = 0.0
    timer: asyncio.TimerHandle | None = None


class RelaySession:
    """Handles the requests of one connection. Must only be used on the event loop."""

    def __init__(
        self, relay: Relay, number: int, connection: Responder, *, has_valid_hello: bool
    ) -> None:
        self._relay = relay
        self._state = relay.state
        self._number = number
        self.connection = connection
        self._is_greeted = has_valid_hello
        self._is_downstream = has_valid_hello
        """Whether the session belongs to an application process on a downstream replica."""
        self._has_relayed = False
        self._is_queued = False
        """Whether this session's request for the write lock is queued upstream."""
        self._expired_token = b""
        """The token of the most recent transaction whose lock grant expired unused."""
        self._rows_token = b""
        """The token of the most recent transaction that was granted row locks."""
        self.pending: dict[int, _PendingRequest] = {}
        """The pending requests, keyed by sequence number."""

    def handle_request(self, parsed: ParsedRequest) -> None:
        """Respond to a request locally, or relay it to the source."""
        request = parsed.request
        kind = request.WhichOneof("body")
        if self._number not in self._relay.sessions:
            return
        if kind == "hello":
            self._handle_hello(request)
        elif kind is None or not self._is_greeted:
            self.connection.reject_malformed(
                request.sequence, "Expected a hello message followed by requests."
            )
        elif kind == "wait_for_changes":
            self._state.wakeups.wait(self.connection, request)
        elif kind == "get_status" and _asks_for_local_status(request):
            self._send(request, Response(status={"json": json.dumps(self._relay.status())}))
        elif (rejection := self._rejection_for(request, kind)) is not None:
            self._send(request, rejection)
        else:
            self._forward(request, kind)

    def on_closed(self, *, keeps_rows: bool = False) -> None:
        """Discard the pending requests and close the upstream session to release its locks."""
        relay = self._relay
        self._state.wakeups.forget(self.connection)
        relay.deferring_sessions.discard(self)
        if not keeps_rows:
            relay.rows_renewed_at.pop(self._rows_token, None)
        while self.pending:
            _, pending = self.pending.popitem()
            if pending.timer is not None:
                pending.timer.cancel()
        was_open = relay.sessions.pop(self._number, None) is not None
        if was_open and self._has_relayed:
            relay.close_upstream(self._number, keeps_rows=keeps_rows)

    def reject_waiters(self) -> None:
        """Reject the pending lock requests that a drain excludes.

        The client then disconnects, which cancels its request at the source.
        """
        for pending in list(self.pending.values()):
            if self._is_rejected_by_drain(pending.request):
                self._finish(pending, self._stopping_response())

    def _is_rejected_by_drain(self, request: Request) -> bool:
        state = self._state
        if self._is_from_lock_holder(request):
            return False
        return state.stopping or (
            request.HasField("lock") and state.process.drain.rejects(request.lock, state.now())
        )

    def _stopping_response(self) -> Response:
        return _error_response(
            ErrorResponse.STOPPING, f"Replica {self._state.machine} is stopping."
        )

    def _handle_hello(self, request: Request) -> None:
        state = self._state
        # While the database is being reopened, a snapshot may just have changed the cluster id in
        # the file, so the cached id cannot be trusted.
        cluster_id = b"" if state.must_reopen.is_set() else state.cluster_id
        if check_hello(self.connection, request, state.name, state.database, cluster_id):
            self._is_greeted = True
            response = Response()
            response.welcome.release = __version__
            response.welcome.cluster_id = cluster_id
            response.welcome.node_id = state.machine
            response.welcome.transaction_bytes_max = state.settings.transaction_bytes_max
            self._send(request, response)

    def _rejection_for(self, request: Request, kind: str) -> Response | None:
        """Return the response that rejects a request, or None if the request can be relayed."""
        state = self._state
        if kind in {"keep_lock", "unlock"}:
            return None if state.link else Response(lock_state=LockState(row_grant_count=0))
        if self._is_rejected_by_drain(request):
            return self._stopping_response()
        if state.link is None:
            reason = describe_not_ready(f"Replica {state.machine}", state.describe_disconnection())
            return self._unavailable_response(request, kind, reason)
        if kind != "get_status" and (blocked_reason := self._relay.describe_blocked_applier()):
            return self._unavailable_response(request, kind, blocked_reason)
        return None

    def _is_from_lock_holder(self, request: Request) -> bool:
        token = request.propose.proposal_id or request.lock.proposal_id
        if token in self._relay.rows_renewed_at:
            return True
        return bool(token) and token == self._relay.holder_token

    def _unavailable_response(self, request: Request, kind: str, reason: str) -> Response:
        """Return a retryable `BUSY` error, or a non-retryable error during an outage."""
        is_outage = self._state.fault or self._state.is_read_only
        # `CommitUncertain.resolve()` sets `by_entry`, and is meant to keep retrying until the
        # outage is over. The failure of a holder of row locks would make a worker repeat its job.
        holds_rows = request.lock.holds_rows or request.propose.holds_rows
        if not is_outage or request.refresh.by_entry or holds_rows:
            return _error_response(ErrorResponse.BUSY, reason)
        if kind == "lock":
            return Response(lock_state=LockState(reason=reason))
        return _error_response(ErrorResponse.UNAVAILABLE, f"{NOTHING_WRITTEN}{reason}")

    def _forward(self, request: Request, kind: str) -> None:
        """Relay a request to the source, unless it is a write lock request that has to wait."""
        relay = self._relay
        deadline = time.monotonic() + min(request.timeout_ms / 1000, REQUEST_TIMEOUT_S_MAX)
        pending = _PendingRequest(request, deadline)
        self.pending[request.sequence] = pending
        if kind == "lock":
            if not request.lock.rows and self._postpone_lock_request(pending):
                return
            if not self._is_downstream:
                request.lock.holder += f" of replica {self._state.machine}"
        if relay.holder_token in {request.propose.proposal_id, request.unlock.proposal_id}:
            relay.clear_holder()
        self._has_relayed = True
        relay.send(self._number, request.SerializeToString())
        if kind == "propose":
            pending.request = Request(
                sequence=request.sequence,
                propose={
                    "proposal_id": request.propose.proposal_id,
                    "wait_while_applying": request.propose.wait_while_applying,
                },
            )

    def _postpone_lock_request(self, pending: _PendingRequest) -> bool:
        """Postpone a write lock request if the replica is behind or is backing off.

        Granting the lock to a replica that is behind would make all other writers wait for it to
        catch up. The application process is told to keep waiting instead, and then resends its
        request. Return whether the request was postponed.
        """
        state = self._state
        relay = self._relay
        index_min = max(relay.lock_index_min, state.commit_index - LAG_MAX)
        if state.applied_index >= index_min and not relay.fairness.is_backing_off(state.now()):
            return False
        if self._is_queued:
            self._is_queued = False
            relay.release_write_lock(pending.request.lock.proposal_id)
        self._defer(pending, self._keep_waiting_response(), index_min)
        return True

    # -- Responses -------------------------------------------------------------------------------

    def on_response(self, response: Response) -> None:
        """Deliver a response from the source, or defer it until its entry has been applied."""
        if not response.time_may_lag and response.cluster_time_ms:
            self._state.record_cluster_time(response.cluster_time_ms)
        pending = self.pending.get(response.sequence)
        if pending is None:
            return
        request = pending.request
        if response.HasField("applying"):
            self._send(request, response)
            return
        lock_state = response.lock_state
        self._is_queued = lock_state.waiting
        pending.granted_at = self._state.now()
        if request.HasField("keep_lock") and lock_state.granted:
            self._on_lock_renewed(request.keep_lock.proposal_id, lock_state)
        index = _required_index(request, response)
        if index <= self._state.applied_index:
            self._finish(pending, response)
        else:
            self._defer(pending, response, index)

    def _on_lock_renewed(self, token: bytes, lock_state: LockState) -> None:
        """Record a lock renewal, and ask a holder that is delaying this replica to yield."""
        state = self._state
        self._relay.set_holder(token, time.monotonic())
        # After its first write, the lock holder blocks the local applier, and therefore all
        # consistent reads on this machine.
        lock_state.blocks_applier = state.local is not None and state.local.is_locked
        is_draining = state.process.drain.is_active(state.now())
        lock_state.should_yield |= is_draining or lock_state.blocks_applier

    def _defer(self, pending: _PendingRequest, response: Response, index: int) -> None:
        """Defer a response until the entry at `index` has been applied or a timer fires."""
        pending.response = response
        pending.index = index
        self._relay.deferring_sessions.add(self)
        delay_s = PROGRESS_NOTICE_INTERVAL_S
        if _grants_write_lock(pending.request, response):
            delay_s = min(delay_s, self._grant_time_left_s(pending))
        pending.timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer, pending)

    def _grant_time_left_s(self, pending: _PendingRequest) -> float:
        """Return the time left for the replica to catch up before it must release the lock."""
        now = self._state.now()
        is_repeated = pending.request.lock.proposal_id == self._expired_token
        timeout_s = self._relay.fairness.grant_timeout_s(now, is_repeated=is_repeated)
        return pending.granted_at + timeout_s - now

    def _keep_waiting_response(self) -> Response:
        """Record that a transaction is delayed, and return a response that tells it to wait."""
        fairness = self._relay.fairness
        now = self._state.now()
        fairness.on_delayed(now)
        reason = NOT_CAUGHT_UP
        if fairness.is_slow:
            reason = (
                f"This replica applies writes {fairness.lateness_s(now):.1f} s later than the "
                "other nodes. Check its disk."
            )
        return Response(lock_state=LockState(waiting=True, reason=reason))

    def send_ready_responses(self) -> None:
        """Send this session's deferred responses whose entries have been applied."""
        for pending in list(self.pending.values()):
            if pending.response is not None and pending.index <= self._state.applied_index:
                self._finish(pending, pending.response)

    def _on_timer(self, pending: _PendingRequest) -> None:
        """Decide whether to keep deferring a response whose entry has still not been applied."""
        request = pending.request
        response = pending.response
        assert response is not None
        if _grants_write_lock(request, response):
            self._renew_or_release_grant(pending, response)
        elif response.lock_state.waiting:
            self._finish(pending, response)
        elif request.propose.wait_while_applying and not self._relay.describe_blocked_applier():
            self._send(request, Response(applying={}))
            pending.deadline = max(pending.deadline, time.monotonic() + PROGRESS_NOTICE_INTERVAL_S)
            self._defer(pending, response, pending.index)
        elif time.monotonic() < pending.deadline:
            self._defer(pending, response, pending.index)
        else:
            self._finish(pending, self._timeout_response(pending))

    def _renew_or_release_grant(self, pending: _PendingRequest, response: Response) -> None:
        """Renew the write lock while the replica catches up, or release the lock on timeout."""
        relay = self._relay
        token = pending.request.lock.proposal_id
        now = self._state.now()
        if self._grant_time_left_s(pending) > 0:
            # Send keepalives so that neither the source nor the application process times out.
            relay.send_internal(Request(keep_lock=KeepLock(proposal_id=token)))
            self._send(pending.request, Response(applying={}))
            relay.fairness.on_delayed(now)
            self._defer(pending, response, pending.index)
        else:
            relay.lock_index_min = max(relay.lock_index_min, pending.index)
            self._expired_token = token
            relay.release_write_lock(token)
            relay.fairness.on_grant_settled(pending.index, now - pending.granted_at, now)
            self._finish(pending, self._keep_waiting_response())

    def _timeout_response(self, pending: _PendingRequest) -> Response:
        """Return the response for a request whose entry was not applied before the deadline."""
        request = pending.request
        if request.HasField("lock"):
            return Response(lock_state=LockState(reason=NOT_CAUGHT_UP))
        code = ErrorResponse.UNCERTAIN if request.HasField("propose") else ErrorResponse.UNAVAILABLE
        message = join_sentences(
            f"Replica {self._state.machine} could not apply entry {pending.index} in time.",
            self._relay.describe_blocked_applier() or "",
        )
        return _error_response(code, message)

    def _finish(self, pending: _PendingRequest, response: Response) -> None:
        """Send the final response to a pending request."""
        relay = self._relay
        del self.pending[pending.request.sequence]
        if pending.timer is not None:
            pending.timer.cancel()
        if not self.pending:
            relay.deferring_sessions.discard(self)
        if _grants_write_lock(pending.request, response):
            now = self._state.now()
            relay.set_holder(pending.request.lock.proposal_id, now)
            waited_s = now - pending.granted_at
            relay.fairness.on_grant_settled(response.lock_state.index, waited_s, now)
        self._track_row_locks(pending.request, response)
        self._send(pending.request, response)

    def _track_row_locks(self, request: Request, response: Response) -> None:
        relay = self._relay
        if request.lock.rows and response.lock_state.granted:
            self._rows_token = request.lock.proposal_id
            relay.on_rows_renewed(self._rows_token)
        elif response.lock_state.row_grant_count:
            relay.on_rows_renewed(request.keep_lock.proposal_id)
        else:
            relay.rows_renewed_at.pop(_ended_token(request, response), None)

    def _send(self, request: Request, response: Response) -> None:
        state = self._state
        response.sequence = request.sequence
        response.format_version = state.format_version
        response.cluster_time_ms = state.cluster_time_ms()
        response.time_may_lag = not state.has_cluster_time
        self.connection.respond(response)


def _asks_for_local_status(request: Request) -> bool:
    """Return whether a status request can be served without contacting a member."""
    return not (request.get_status.activity or request.get_status.of_member)


def _required_index(request: Request, response: Response) -> int:
    """Return the log index that must be applied locally before the response may be delivered."""
    lock_state = response.lock_state
    lock_index = lock_state.index if lock_state.granted and not request.lock.skip_apply_wait else 0
    return max(
        response.outcome.log_index,
        response.outcome.winner_index,
        response.refreshed.applied_index,
        lock_index,
    )


def _ended_token(request: Request, response: Response) -> bytes:
    """Return the token whose locks a request has ended, or b"" if there is no such token."""
    if request.HasField("propose"):
        is_locked_out = response.error.reason == ErrorResponse.LOCKED
        return b"" if is_locked_out else request.propose.proposal_id
    return b"" if request.unlock.keep_rows else request.unlock.proposal_id


def _grants_write_lock(request: Request, response: Response) -> bool:
    return response.lock_state.granted and request.HasField("lock") and not request.lock.rows


def _error_response(code: ErrorResponse.Reason, message: str) -> Response:
    return Response(error=ErrorResponse(reason=code, message=message))
