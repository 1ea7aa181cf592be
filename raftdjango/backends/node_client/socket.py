"""The client that communicates with this machine's raftnode over the application socket.

Each client has one blocking connection. If the connection is lost, the client reconnects and
resends its request with the same proposal id until the deadline. After the deadline, it raises
`CommitUncertain` if a raftnode may have accepted the proposal, and `ClusterUnavailable` otherwise.

When a connection closes, the raftnode ends the transactions that have requested locks on it. While
a transaction holds row locks, the client therefore keeps such a connection open even if it fails.
"""

from __future__ import annotations

import json
import random
import threading
import time
from collections import deque
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db import OperationalError

from raftdjango import __version__
from raftdjango.backends.node_client import pool
from raftdjango.backends.node_client.interface import (
    INTERRUPTED,
    LockedOut,
    Outcome,
    failure_reason,
    unavailable_error,
)
from raftdjango.backends.node_client.local_database import local_outcome, local_state
from raftdjango.backends.node_client.node_down import (
    ABSENCE_TIMEOUT_S,
    NodeAbsence,
    permanent_problem,
    permission_problem,
    unserved_database_problem,
)
from raftdjango.backends.node_client.starter import Starter
from raftdjango.backends.node_client.stream import ConnectionLost, Stream
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    TransactionTooLarge,
)
from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import ApplyResultKind, decode_apply_result, decode_command
from raftdjango.formats.system_tables.schema import OUTCOME_GRACE_MS
from raftdjango.formats.wire import application_pb2
from raftdjango.formats.wire.commit_token import CommitToken
from raftdjango.formats.wire.legacy_texts import NOTHING_WRITTEN
from raftdjango.formats.wire.lock_limits import LOCK_DRAIN_TIMEOUT_S
from raftdjango.formats.wire.releases import describe_old_release, is_supported
from raftdjango.utils.advice import HERE, command, instruction
from raftdjango.utils.wording import sentence

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.formats.entries import ApplyResult
    from raftdjango.formats.system_tables.schema import AppliedState
    from raftdjango.formats.wire.status import Status

PROTOCOL_VERSION = 1
RECONNECT_DELAY_S_MIN = 0.01
RECONNECT_DELAY_S_MAX = 0.5
RESPONSE_GRACE_S = 1.0
"""Extra time to wait for a response, because the node may not send it until the deadline."""
UNLOCK_TIMEOUT_S = 0.001
"""Timeout for releasing locks.

There is no need to wait for a stopped raftnode, because its locks expire.
"""
STARTS_MAX = 3
"""Maximum number of times that one request may start a raftnode.

The limit prevents a restart loop if the request itself crashes the node.
"""
QUEUED_EVENTS_MAX = 16
TIME_SAMPLE_AGE_S_MAX = 10.0
"""How long the client extrapolates the cluster time before it asks the raftnode again.

A restart can set the cluster time back to the last entry, which may be days old on an idle site.
"""

REQUESTS_WITHOUT_AUTOSTART = frozenset({"get_status", "keep_lock", "unlock"})
"""The request types for which the client never starts a raftnode on demand."""

ErrorResponse = application_pb2.ErrorResponse


class UnknownOutcome(Exception):
    """A request timed out after a raftnode may have accepted it."""

    def __init__(self, reason: str, *, has_remedy: bool = False) -> None:
        super().__init__(reason)
        self.has_remedy = has_remedy


class NoRaftnode(ConnectionLost):
    """The client could not connect. The message includes the reason and a remedy."""


class NotRunning(ClusterUnavailable):
    """No raftnode is running, and this type of request does not start a raftnode on demand."""


@dataclass(slots=True)
class _RetryState:
    """The state that is carried over between attempts to send one request."""

    timeout_s: float
    deadline: float
    absence: NodeAbsence | None = None
    delay_s: float = RECONNECT_DELAY_S_MIN
    maybe_accepted: bool = False
    """Whether a raftnode may have accepted the request in an earlier attempt."""
    start_count: int = 0
    awaits_restart: bool = False
    """Whether the deadline has been extended because the raftnode is draining."""


class SocketClient:
    """The `NodeClient` for a real raftnode. It handles one request at a time."""

    def __init__(
        self,
        alias: str,
        *,
        settings: Settings | None = None,
        database: Path | None = None,
        pooled: bool = False,
        starter: Starter | None = None,
    ) -> None:
        """Prepare a client for a database alias, without connecting yet.

        `settings` and `database` default to the project's configuration for the alias. If `pooled`
        is true, `close` leaves the connection open for the next pooled client in this process. If
        `starter` is given, the client starts a raftnode on demand.
        """
        settings = settings or get_settings()
        self._alias = alias
        self._starter = starter
        self._group = group_of(alias)
        self._socket_path = settings.socket_path(self._group)
        self._data_dir = settings.data_dir
        self._database = database or database_path(alias)
        self._connect_timeout_s = settings.commit_timeout_s
        self._stream: Stream | None = None
        self._pool_key = (self._socket_path, self._database) if pooled else None
        self._locking_tokens: set[bytes] = set()
        """The transactions that may hold locks. `close` releases their locks by disconnecting."""
        self._row_tokens: set[bytes] = set()
        """The subset of `_locking_tokens` that has been granted row locks."""
        self._stream_has_locks = False
        """Whether the raftnode may have accepted a lock request on the current connection."""
        self._failed_streams: list[Stream] = []
        """The unusable connections that stay open until `_row_tokens` is empty."""
        self._queued_lock_events: deque[application_pb2.LockEvent] = deque(maxlen=QUEUED_EVENTS_MAX)
        self._lock = threading.RLock()
        self._is_busy = False
        self._was_interrupted = False
        self._cluster_time_ms = 0
        self._cluster_time_received_at = 0.0
        self._time_may_lag = False
        self._format_version = 1
        self.transaction_bytes_max = settings.transaction_bytes_max
        if reason := permission_problem(self._socket_path, self._database):
            raise unavailable_error(reason, has_remedy=True)

    def cluster_time_ms(self) -> int:
        """Return the cluster time in the node's last response, plus the time elapsed since then."""
        if not self._cluster_time_received_at:
            self._read_only_request(None, self._connect_timeout_s)
        self._replace_old_time_sample()
        if self._time_may_lag:
            # A deadline or lease based on an outdated cluster time could expire immediately. A
            # refresh makes the node fetch the current time from the leader.
            self.refresh(timeout_s=self._connect_timeout_s)
        elapsed_ms = int((time.monotonic() - self._cluster_time_received_at) * 1000)
        return self._cluster_time_ms + elapsed_ms

    def _replace_old_time_sample(self) -> None:
        age_s = time.monotonic() - self._cluster_time_received_at
        # A failed request closes the connection, which would release the write lock.
        if age_s > TIME_SAMPLE_AGE_S_MAX and not self._locking_tokens:
            with suppress(ClusterUnavailable):
                self.readiness()  # This request neither starts a raftnode nor wakes an idle one.

    def format_version(self) -> int:
        """See `NodeClient.format_version`."""
        if not self._cluster_time_received_at:
            self._read_only_request(None, self._connect_timeout_s)
        return self._format_version

    def propose(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        timeout_s: float,
        fail_if_locked: bool = False,
        wait_while_applying: bool = False,
    ) -> Outcome:
        """See `NodeClient.propose`."""
        if len(command) > self.transaction_bytes_max:
            raise TransactionTooLarge(
                f"The transaction is {len(command)} bytes long, but TRANSACTION_BYTES_MAX is "
                f"{self.transaction_bytes_max}. Split the transaction, or increase the setting on "
                "every node."
            )
        request = application_pb2.Request()
        propose = request.propose
        propose.proposal_id = proposal_id
        propose.command = command
        propose.fail_if_locked = fail_if_locked
        propose.wait_while_applying = wait_while_applying
        propose.holds_rows = proposal_id in self._row_tokens
        try:
            response = self._request(request, timeout_s)
        except UnknownOutcome as error:
            raise self._uncertain_error(proposal_id, command, error) from error
        outcome = response.outcome
        result = decode_apply_result(outcome.apply_result)
        if result.kind is ApplyResultKind.APPLIED or not propose.holds_rows:
            self._forget_locks(proposal_id)
        if result.kind is ApplyResultKind.EXPIRED:
            if response.cluster_time_ms > decode_command(command).expires_at_ms + OUTCOME_GRACE_MS:
                # An earlier attempt may have been applied, and its outcome may have been pruned.
                cause = UnknownOutcome("The cluster no longer has a record of the write's outcome.")
                raise self._uncertain_error(proposal_id, command, cause)
            raise ClusterUnavailable(
                "Nothing was written: The transaction reached the cluster after its deadline."
            )
        return Outcome(result, outcome.log_index, outcome.winner_index)

    def propose_leases(
        self, commands: Mapping[bytes, bytes], *, timeout_s: float, releasing: bytes = b""
    ) -> dict[bytes, ApplyResult]:
        """See `NodeClient.propose_leases`."""
        deadline = time.monotonic() + timeout_s
        requests = [
            application_pb2.Request(
                timeout_ms=int(1000 * timeout_s),
                propose=application_pb2.Propose(proposal_id=proposal_id, command=command),
            )
            for proposal_id, command in commands.items()
        ]
        if releasing:
            keep_lock = application_pb2.KeepLock(proposal_id=releasing, release_after=commands)
            requests.append(application_pb2.Request(keep_lock=keep_lock))
        responses = self._try_pipeline(requests, deadline + RESPONSE_GRACE_S)
        results = {
            proposal_id: decode_apply_result(response.outcome.apply_result)
            for proposal_id, response in zip(commands, responses, strict=False)
            if response.HasField("outcome")
        }
        # Unlike the pipeline, `propose` reconnects and retries.
        for proposal_id, data in commands.items():
            remaining_s = deadline - time.monotonic()
            if proposal_id not in results and remaining_s > 0:
                with suppress(OperationalError):
                    outcome = self.propose(proposal_id, data, timeout_s=remaining_s)
                    results[proposal_id] = outcome.apply_result
        return results

    def refresh(
        self,
        *,
        timeout_s: float,
        may_skip_migration: bool = False,
        retry: bool = True,
        by_entry: bool = False,
    ) -> int:
        """See `NodeClient.refresh`.

        If `by_entry` is true, append a log entry, which also advances the database's cluster time.
        """
        request = application_pb2.Request()
        request.refresh.may_skip_migration = may_skip_migration
        request.refresh.by_entry = by_entry
        return self._read_only_request(request, timeout_s, retry=retry).refreshed.applied_index

    def begin_refresh(self, *, timeout_s: float, may_connect: bool) -> None:
        """Send the request of a default wait, or raise `ClusterUnavailable`.

        The next request discards the response, unless `finish_refresh` has received it. Unless
        `may_connect` is true, use only an open connection, because a handshake can take a second.
        """
        request = application_pb2.Request(timeout_ms=int(1000 * timeout_s))
        request.refresh.may_skip_migration = True
        self._reuse_pooled()
        if self._stream is None and not may_connect:
            raise ClusterUnavailable("There is no idle connection to the raftnode.")
        with self._without_retries():
            now = time.monotonic()
            stream = self._stream or self._connect(now, maybe_accepted=False)
            stream.send(request, now)

    def finish_refresh(self, deadline: float) -> int:
        """Return the result of `begin_refresh`, or raise `ClusterUnavailable`."""
        assert self._stream is not None
        with self._without_retries():
            response = self._stream.next_response(deadline)
        self._record_cluster_state(response)
        if not response.HasField("refreshed"):
            raise ClusterUnavailable(response.error.message)
        return response.refreshed.applied_index

    @contextmanager
    def _without_retries(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._disconnect()  # A frame may have been only partially sent or received.
            if isinstance(error, ConnectionLost | UnknownOutcome):
                raise ClusterUnavailable(str(error)) from error
            raise

    def lock(
        self, request: application_pb2.LockRequest, *, timeout_s: float
    ) -> application_pb2.LockState:
        """See `NodeClient.lock`."""
        token = request.proposal_id
        self._locking_tokens.add(token)
        request.holds_rows = token in self._row_tokens
        state = self._read_only_request(application_pb2.Request(lock=request), timeout_s).lock_state
        if state.granted and request.rows:
            self._row_tokens.add(token)
        return state

    def keep_alive(
        self, token: bytes, *, waits_for_rows: bool = False
    ) -> application_pb2.LockState:
        """See `NodeClient.keep_alive`."""
        request = application_pb2.Request()
        request.keep_lock.proposal_id = token
        request.keep_lock.waits_for_rows = waits_for_rows
        return self._read_only_request(request, RESPONSE_GRACE_S).lock_state

    def restore_rows(
        self, token: bytes, rows: bytes, *, previous_token: bytes = b""
    ) -> application_pb2.LockState:
        """See `NodeClient.restore_rows`."""
        keep_lock = application_pb2.KeepLock(
            proposal_id=token, rows=rows, previous_proposal_id=previous_token
        )
        request = application_pb2.Request(keep_lock=keep_lock)
        state = self._read_only_request(request, RESPONSE_GRACE_S).lock_state
        if state.row_grant_count and previous_token in self._row_tokens:
            self._locking_tokens.add(token)
            self._row_tokens.add(token)
            self._forget_locks(previous_token)
        return state

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        """See `NodeClient.unlock`."""
        request = application_pb2.Request()
        request.unlock.proposal_id = token
        request.unlock.keep_rows = keep_rows
        # If the connection is closed, the node has already released the write lock.
        if self._stream is not None or token in self._row_tokens:
            with suppress(OperationalError):
                self._read_only_request(request, UNLOCK_TIMEOUT_S)
        if not keep_rows:
            self._forget_locks(token)

    def _forget_locks(self, token: bytes) -> None:
        self._locking_tokens.discard(token)
        self._row_tokens.discard(token)
        if not self._row_tokens:
            self._close_failed_streams()

    def _close_failed_streams(self) -> None:
        while self._failed_streams:
            self._failed_streams.pop().close()

    def queue_lock_event(self, event: application_pb2.LockEvent) -> None:
        """See `NodeClient.queue_lock_event`."""
        self._queued_lock_events.append(event)

    def report(self, event: application_pb2.LockEvent) -> None:
        """Send an event for the node's statistics now, or raise `ClusterUnavailable`."""
        self.queue_lock_event(event)
        self.keep_alive(b"")  # Any request carries the event, and this one has no other effect.

    def status(self, *, timeout_s: float, of_member: bool = False) -> Status:
        """See `NodeClient.status`."""
        request = application_pb2.Request(get_status=application_pb2.GetStatus(of_member=of_member))
        status: Status = json.loads(self._read_only_request(request, timeout_s).status.json)
        return status

    def readiness(self) -> Status:
        """Return at least the part of the status that a health check needs.

        Make only one attempt, and wait for the response only for the grace period.
        """
        request = application_pb2.Request(get_status=application_pb2.GetStatus(readiness=True))
        status: Status = json.loads(self._read_only_request(request, 0).status.json)
        return status

    def activity(self, *, timeout_s: float) -> dict[str, Any]:
        """See `NodeClient.activity`."""
        request = application_pb2.Request(get_status=application_pb2.GetStatus(activity=True))
        report: dict[str, Any] = json.loads(self._read_only_request(request, timeout_s).status.json)
        return report

    def encoded_entries(self, after: int, *, timeout_s: float) -> bytes:
        """Return a batch of the applied entries after a log index, as an `Entries` message."""
        request = application_pb2.Request(get_entries=application_pb2.GetEntries(after=after))
        return self._read_only_request(request, timeout_s, retry=False).entries

    def close(self) -> None:
        """See `NodeClient.close`."""
        with self._lock:
            stream = self._stream
            if stream is None or self._pool_key is None or self._locking_tokens or self._is_busy:
                self._locking_tokens.clear()
                self._row_tokens.clear()
                self._close_failed_streams()
                self._disconnect()
                return
            self._stream = None
            connection = pool.IdleConnection(
                stream=stream,
                transaction_bytes_max=self.transaction_bytes_max,
                format_version=self._format_version,
                cluster_time_ms=self._cluster_time_ms,
                cluster_time_at=self._cluster_time_received_at,
                time_may_lag=self._time_may_lag,
            )
            pool.put(self._pool_key, connection)

    def _reuse_pooled(self) -> None:
        """Take a connection from the pool, unless this client is already connected."""
        if self._stream is not None or self._pool_key is None:
            return
        connection = pool.take(self._pool_key)
        if connection is not None:
            self._stream = connection.stream
            self.transaction_bytes_max = connection.transaction_bytes_max
            self._format_version = connection.format_version
            self._cluster_time_ms = connection.cluster_time_ms
            self._cluster_time_received_at = connection.cluster_time_at
            self._time_may_lag = connection.time_may_lag

    def _read_only_request(
        self, request: application_pb2.Request | None, timeout_s: float, *, retry: bool = True
    ) -> application_pb2.Response:
        """Send a request that writes no data, and return the response."""
        try:
            return self._request(request, timeout_s, retry=retry)
        except UnknownOutcome as error:
            # The request writes no data, so it doesn't matter whether a raftnode accepted it.
            reason = f"The request to the raftnode failed. {error}"
            raise unavailable_error(reason, has_remedy=error.has_remedy, prefix="") from error

    def _request(
        self, request: application_pb2.Request | None, timeout_s: float, *, retry: bool = True
    ) -> application_pb2.Response:
        """Send a request and return the response. Only one request can be in flight at a time.

        Calls from other threads wait. A call from a signal handler raises an error instead, because
        waiting for the interrupted thread would deadlock.
        """
        with self._lock:
            self._was_interrupted = self._is_busy
            if self._was_interrupted:
                raise OperationalError(INTERRUPTED)
            try:
                self._is_busy = True
                while self._queued_lock_events and request is not None:
                    request.lock_events.append(self._queued_lock_events.popleft())
                response = self._request_with_retries(request, timeout_s, may_retry=retry)
            finally:
                self._is_busy = False
            if self._was_interrupted and not response.HasField("outcome"):
                # The error in the signal handler has marked the open transaction for rollback.
                # Raise here too, because Django would otherwise roll it back silently.
                raise OperationalError(INTERRUPTED)
            return response

    def _try_pipeline(
        self, requests: list[application_pb2.Request], deadline: float
    ) -> list[application_pb2.Response]:
        """Send the requests once on the open connection. Return no responses if that fails."""
        with self._lock:
            stream = self._stream
            if self._is_busy or stream is None or not stream.belongs_to_this_process:
                return []
            responses = []
            try:
                self._is_busy = True
                with suppress(ConnectionLost):
                    responses = stream.pipeline(requests, deadline)
            finally:
                self._is_busy = False
                if not responses:
                    self._disconnect()  # A frame may have been only partially sent or received.
            return responses

    def _request_with_retries(
        self, request: application_pb2.Request | None, timeout_s: float, *, may_retry: bool
    ) -> application_pb2.Response:
        """Retry a request until it receives a response or times out, reconnecting as needed.

        If `request` is None, only connect. On failure, raise `UnknownOutcome` if a raftnode may
        have accepted the request. Otherwise, raise `ClusterUnavailable`, without waiting for the
        full timeout if no raftnode is running.
        """
        retry = _RetryState(timeout_s, deadline=time.monotonic() + timeout_s)
        while True:
            was_sent = False
            has_remedy = False
            try:
                stream = self._connect(retry.deadline, maybe_accepted=retry.maybe_accepted)
                if request is None:
                    return application_pb2.Response()
                _prepare_attempt(request, retry)
                was_sent = True
                response = self._send_attempt(stream, request, retry)
                if response.WhichOneof("body") != "error":
                    return response
                reason = self._handle_rejection(response.error, maybe_accepted=retry.maybe_accepted)
            except ConnectionLost as error:
                self._disconnect()
                if was_sent:
                    retry.maybe_accepted = True
                reason = str(error)
                has_remedy = isinstance(error, NoRaftnode)
            except LockedOut:
                raise
            except BaseException:
                self._disconnect()  # A frame may have been only partially sent or received.
                raise
            if not (may_retry and self._wait_for_retry(request, retry, reason)):
                raise _failure(reason, has_remedy=has_remedy, maybe_accepted=retry.maybe_accepted)

    def _send_attempt(
        self, stream: Stream, request: application_pb2.Request, retry: _RetryState
    ) -> application_pb2.Response:
        """Send the request once, and extend the deadline while the node reports progress."""
        # The node responds promptly to an optional lock request, even if the request is queued.
        respond_by = time.monotonic() if request.lock.optional else retry.deadline
        had_locks = self._stream_has_locks
        self._stream_has_locks |= request.HasField("lock")
        response = self._round_trip(stream, request, respond_by + RESPONSE_GRACE_S)
        if response.error.reason == ErrorResponse.STOPPING:
            self._stream_has_locks = had_locks
        while response.WhichOneof("body") == "applying":
            retry.deadline = time.monotonic() + retry.timeout_s
            retry.absence = None
            response = stream.next_response(retry.deadline + RESPONSE_GRACE_S)
            self._record_cluster_state(response)
        # A shorter timeout means that the caller would rather continue without the lock.
        may_wait = retry.timeout_s >= self._connect_timeout_s
        if _is_rejected_by_drain(request, response) and may_wait and not retry.awaits_restart:
            retry.awaits_restart = True
            retry.deadline = time.monotonic() + LOCK_DRAIN_TIMEOUT_S + retry.timeout_s
        return response

    def _wait_for_retry(
        self, request: application_pb2.Request | None, retry: _RetryState, reason: str
    ) -> bool:
        """Start a raftnode if necessary, and sleep until the next attempt is due.

        Return False if the client should give up instead.
        """
        if retry.start_count < STARTS_MAX:
            startup_s = self._start_raftnode(request, retry)
            if startup_s:
                retry.start_count += 1
                retry.deadline += startup_s
        remaining_s = retry.deadline - time.monotonic()
        if retry.absence is None:
            retry.absence = NodeAbsence(
                self._socket_path,
                self._data_dir / layout.LOCK,
                should_warn=retry.timeout_s > ABSENCE_TIMEOUT_S,
            )
        is_missing = retry.absence.should_give_up(reason)
        if remaining_s <= 0 or (is_missing and not retry.maybe_accepted):
            return False
        jitter = 0.5 + random.random()  # noqa: S311
        time.sleep(min(remaining_s, retry.delay_s * jitter))
        retry.delay_s = min(retry.delay_s * 2, RECONNECT_DELAY_S_MAX)
        return True

    def _start_raftnode(self, request: application_pb2.Request | None, retry: _RetryState) -> float:
        """Start a raftnode on demand if possible. Return the time spent waiting for it, or 0."""
        if (
            self._starter is None
            or retry.timeout_s <= 0
            or permanent_problem(self._socket_path, self._database)
        ):
            return 0.0
        # A new node has no locks to renew or release, and a status query must not start a node.
        if request is not None and request.WhichOneof("body") in REQUESTS_WITHOUT_AUTOSTART:
            if self._starter.is_idle():
                raise unavailable_error(self._no_raftnode_message, has_remedy=True, kind=NotRunning)
            return 0.0
        started_at = time.monotonic()
        try:
            has_waited = self._starter.start()
        except ClusterUnavailable as error:
            if retry.maybe_accepted:
                reason, _ = failure_reason(error)
                raise UnknownOutcome(reason) from error
            raise
        return time.monotonic() - started_at if has_waited else 0.0

    def _connect(self, deadline: float, *, maybe_accepted: bool) -> Stream:
        """Return the existing connection, or open a new connection and perform the handshake."""
        self._reuse_pooled()
        stream = self._stream
        if stream is not None:
            if stream.belongs_to_this_process and stream.is_open:
                return stream
            self._disconnect()
        if self._starter is not None:
            self._starter.register()
        try:
            stream = Stream(self._socket_path, deadline)
        except ConnectionLost as error:
            raise NoRaftnode(self._describe_connect_failure(error)) from error
        self._stream = stream
        self._handshake(stream, deadline, maybe_accepted=maybe_accepted)
        return stream

    def _describe_connect_failure(self, error: ConnectionLost) -> str:
        if problem := permanent_problem(self._socket_path, self._database):
            return problem
        if problem := unserved_database_problem(self._socket_path, self._alias):
            return problem
        # The message of a FileNotFoundError would add no information.
        if isinstance(error.__cause__, FileNotFoundError):
            return self._no_raftnode_message
        return f"{error} {self._no_raftnode_message}"

    def _handshake(self, stream: Stream, deadline: float, *, maybe_accepted: bool) -> None:
        """Identify this client to the raftnode, and check that the node's release is supported."""
        state = local_state(self._database)
        request = application_pb2.Request()
        request.hello.version = PROTOCOL_VERSION
        request.hello.group = self._group
        request.hello.database = str(self._database)
        request.hello.cluster_id = _cluster_id(state)
        request.hello.release = __version__
        deadline = max(deadline, time.monotonic() + RESPONSE_GRACE_S)
        response = self._round_trip(stream, request, deadline)
        if response.WhichOneof("body") == "error":
            reason = self._handle_rejection(response.error, maybe_accepted=maybe_accepted)
            raise ConnectionLost(reason)
        welcome = response.welcome
        self.transaction_bytes_max = welcome.transaction_bytes_max
        if not is_supported(welcome.release):
            message = describe_old_release("This machine's raftnode", welcome.release)
            raise _failure(message, has_remedy=True, maybe_accepted=maybe_accepted)

    def _round_trip(
        self, stream: Stream, request: application_pb2.Request, deadline: float
    ) -> application_pb2.Response:
        response = stream.round_trip(request, deadline)
        self._record_cluster_state(response)
        return response

    def _record_cluster_state(self, response: application_pb2.Response) -> None:
        if time_ms := response.cluster_time_ms:
            self._cluster_time_ms = time_ms
            self._time_may_lag = response.time_may_lag
            self._cluster_time_received_at = time.monotonic()
            self._format_version = max(1, response.format_version)

    def _handle_rejection(
        self, rejection: application_pb2.ErrorResponse, *, maybe_accepted: bool
    ) -> str:
        """Raise an exception for a permanent error, or return the message of a temporary error.

        `maybe_accepted` is true if a raftnode may have accepted the request in an earlier attempt.
        """
        reason = rejection.reason
        message = rejection.message
        if reason == ErrorResponse.BUSY:
            return f"The raftnode is busy. {sentence(message)}"
        if reason == ErrorResponse.LOCKED:
            if not maybe_accepted:
                raise LockedOut
            return sentence(message)
        if reason == ErrorResponse.STOPPING:
            self._disconnect()
            return sentence(message)
        if reason == ErrorResponse.TOO_LARGE:
            if maybe_accepted:
                raise UnknownOutcome(
                    "A retry of the write exceeded a machine's memory or TRANSACTION_BYTES_MAX."
                )
            raise TransactionTooLarge(message)
        if reason == ErrorResponse.NOT_POSSIBLE:
            raise OperationalError(message)
        if reason == ErrorResponse.UNCERTAIN or maybe_accepted:
            # "Nothing was written" applies only to this attempt, not to earlier attempts.
            raise UnknownOutcome(sentence(message.removeprefix(NOTHING_WRITTEN)))
        raise ClusterUnavailable(message)

    @property
    def _no_raftnode_message(self) -> str:
        if self._starter is not None:
            return (
                f"No raftnode is listening at {self._socket_path}. A raftnode starts "
                f"automatically when a write needs it, and logs to {self._starter.log}. To keep "
                f"the raftnode running permanently, {instruction('start', node=HERE)}."
            )
        return (
            f"No raftnode is listening at {self._socket_path}. Start it with "
            f"'{command('start', node=HERE)}'."
        )

    def _disconnect(self) -> None:
        stream = self._stream
        if stream is None:
            return
        if self._row_tokens and self._stream_has_locks and stream.belongs_to_this_process:
            self._failed_streams.append(stream)
        else:
            stream.close()
        self._stream = None
        self._stream_has_locks = False

    def _uncertain_error(
        self, proposal_id: bytes, command: bytes, cause: UnknownOutcome
    ) -> CommitUncertain:
        cluster_id = _cluster_id(local_state(self._database))
        expires_at_ms = decode_command(command).expires_at_ms
        token = CommitToken(self._alias, proposal_id, expires_at_ms, cluster_id)
        return CommitUncertain(
            f"The write may or may not have been made: {cause}",
            str(token),
            resolver=lambda timeout_s: self.resolve(token, timeout_s=timeout_s),
        )

    def resolve(self, uncertain: CommitToken, *, timeout_s: float) -> bool | None:
        """See `NodeClient.resolve`."""
        deadline = time.monotonic() + timeout_s
        while (remaining_s := deadline - time.monotonic()) > 0:
            try:
                # Expiry depends on the database's cluster time, which only log entries advance.
                self.refresh(timeout_s=remaining_s, by_entry=True)
            except ClusterUnavailable:
                return None
            result, state = local_outcome(self._database, uncertain.proposal_id)
            if result is not None:
                return result.kind is ApplyResultKind.APPLIED
            if uncertain.cluster_id and _cluster_id(state) != uncertain.cluster_id:
                raise ValueError(
                    "The token belongs to a write in another cluster and can only be resolved "
                    "there."
                )
            time_ms = state.time_ms if state else 0
            if time_ms > uncertain.expires_at_ms:
                # After the grace period, the outcome may be missing because it was pruned.
                may_be_pruned = time_ms > uncertain.expires_at_ms + OUTCOME_GRACE_MS
                return None if may_be_pruned else False
            wait_s = min(
                deadline - time.monotonic(), (uncertain.expires_at_ms - time_ms + 1) / 1000
            )
            time.sleep(max(wait_s, 0.0))
        return None


def _is_rejected_by_drain(
    request: application_pb2.Request, response: application_pb2.Response
) -> bool:
    """Return whether a lock request must wait until other transactions and a restart are over."""
    # A node whose database is closed sends the same error, but does not know the cluster time.
    is_stopping = response.error.reason == ErrorResponse.STOPPING and not response.time_may_lag
    return is_stopping and request.HasField("lock")


def _cluster_id(state: AppliedState | None) -> bytes:
    if state is None:
        return b""
    return state.cluster_id or b""


def _failure(reason: str, *, has_remedy: bool, maybe_accepted: bool) -> Exception:
    """Return the exception for a request that will not be retried."""
    if maybe_accepted:
        return UnknownOutcome(reason, has_remedy=has_remedy)
    return unavailable_error(reason, has_remedy=has_remedy)


def _prepare_attempt(request: application_pb2.Request, retry: _RetryState) -> None:
    """Update the fields of the request that depend on earlier attempts."""
    request.timeout_ms = max(1, int((retry.deadline - time.monotonic()) * 1000))
    # If the proposal may already be in the log, the caller cannot safely resubmit the write in
    # another form, so the node must not reject it with a LOCKED error.
    if retry.maybe_accepted and request.propose.fail_if_locked:
        request.propose.fail_if_locked = False
