"""The client that talks to this machine's raftnode over the worker socket.

Each client has one blocking connection. If the raftnode goes away, the client reconnects until the
deadline and repeats its request under the same proposal id. It then raises `ClusterUnavailable`
only if no raftnode can have accepted the proposal, and `CommitUncertain` otherwise.
"""

from __future__ import annotations

import json
import random
import threading
import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import OperationalError

from raftdjango import __version__
from raftdjango.client import pool
from raftdjango.client.interface import (
    INTERRUPTED,
    NOTHING_WRITTEN,
    LockedOut,
    Outcome,
    not_reached,
    reason_of,
)
from raftdjango.client.local_database import local_outcome, local_state
from raftdjango.client.node_down import GRACE_S, NodeAbsence, never_answers, not_served, other_user
from raftdjango.client.starter import Starter
from raftdjango.client.stream import ConnectionLost, Stream
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.data_dir import layout
from raftdjango.entries import ApplyResultKind, decode_apply_result, decode_command
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    TransactionTooLarge,
)
from raftdjango.system_tables.schema import OUTCOME_GRACE_MS
from raftdjango.wire import application_pb2
from raftdjango.wire.commit_token import CommitToken
from raftdjango.wire.releases import LAST_UNANNOUNCED, is_supported, too_old

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.wire.status import Status

PROTOCOL_VERSION = 1
RECONNECT_S_MIN = 0.01
RECONNECT_S_MAX = 0.5
ANSWER_GRACE_S = 1.0
"""How long the client waits beyond a deadline, because the node answers only at the deadline."""
UNLOCK_S = 0.001
"""The timeout for unlocking. It is tiny because a raftnode that is gone has no locks to release."""
STARTS_MAX = 3
"""How many raftnodes one request starts. Its own entry may be what ends them."""
NOTES_MAX = 16

NEEDS_NO_START = frozenset({"get_status", "keep_lock", "unlock"})

Reason = application_pb2.ErrorResponse


class UnknownOutcome(Exception):
    """A request timed out after a raftnode may have accepted it."""

    def __init__(self, reason: str, *, has_remedy: bool = False) -> None:
        super().__init__(reason)
        self.has_remedy = has_remedy


class NoRaftnode(ConnectionLost):
    """No connection could be opened. The message says why, and what to do."""


class NotRunning(ClusterUnavailable):
    """No raftnode runs, and the request is not one that starts it."""


class SocketClient:
    """The `NodeClient` for a real raftnode. It serves one thread at a time."""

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

        `settings` and `database` default to those of the alias. With `pooled`, `close` leaves the
        connection open for the next pooled client in this process. With a `starter`, a request
        that needs a raftnode starts one.
        """
        settings = settings or get_settings()
        self._alias = alias
        self._starter = starter
        self._group = group_of(alias)
        self._path = settings.socket_path(self._group)
        self._directory = str(self._path.parent)
        self._lock_path = settings.data_dir / layout.LOCK
        self._database = database or database_path(alias)
        self._connect_timeout_s = settings.commit_timeout_s
        self._stream: Stream | None = None
        self._pool_key = (self._directory, self._group, str(self._database)) if pooled else None
        self._tokens: set[bytes] = set()
        """The transactions that may hold locks. `close` disconnects to release those locks."""
        self._notes: deque[application_pb2.LockEvent] = deque(maxlen=NOTES_MAX)
        self._lock = threading.RLock()
        self._is_busy = self._was_interrupted = False
        self._cluster_time_ms = 0
        self._cluster_time_at = 0.0
        self._time_may_lag = False
        self._level = 1
        self.transaction_bytes_max = settings.transaction_bytes_max
        if reason := other_user(self._path, self._database):
            raise not_reached(f"{reason}.", has_remedy=True)

    def cluster_time_ms(self) -> int:
        """Return the cluster time from the node's last answer, plus the time since that answer."""
        if not self._cluster_time_at:
            self._ask_read(None, self._connect_timeout_s)
        if self._time_may_lag:
            # A deadline or lease that is based on a lagging time could expire at once. A refresh
            # makes the node learn the right time from the leader.
            self.refresh(timeout_s=self._connect_timeout_s)
        elapsed_ms = int((time.monotonic() - self._cluster_time_at) * 1000)
        return self._cluster_time_ms + elapsed_ms

    def format_version(self) -> int:
        """See `NodeClient.format_version`."""
        if not self._cluster_time_at:
            self._ask_read(None, self._connect_timeout_s)
        return self._level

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
                f"The transaction is {len(command)} bytes long; TRANSACTION_BYTES_MAX is "
                f"{self.transaction_bytes_max}. Split it, or raise the setting on every node."
            )
        request = application_pb2.Request()
        propose = request.propose
        propose.proposal_id, propose.command = proposal_id, command
        propose.fail_if_locked, propose.wait_while_applying = fail_if_locked, wait_while_applying
        try:
            answer = self._request(request, timeout_s)
        except UnknownOutcome as unknown:
            raise self._uncertain(proposal_id, command, unknown) from unknown
        self._tokens.discard(proposal_id)
        outcome = answer.outcome
        apply_result = decode_apply_result(outcome.apply_result)
        if apply_result.kind is ApplyResultKind.EXPIRED:
            if answer.cluster_time_ms > decode_command(command).expires_at_ms + OUTCOME_GRACE_MS:
                # An earlier attempt may have been applied, and its outcome pruned since.
                late = UnknownOutcome("the cluster no longer remembers what became of it.")
                raise self._uncertain(proposal_id, command, late)
            raise ClusterUnavailable(
                "Nothing was written: the cluster took the transaction only after its deadline."
            )
        return Outcome(apply_result, outcome.log_index, outcome.winner_index)

    def refresh(self, *, timeout_s: float, by_entry: bool = False) -> int:
        """See `NodeClient.refresh`. `by_entry` also advances the database's cluster time."""
        request = application_pb2.Request()
        request.refresh.SetInParent()
        request.refresh.by_entry = by_entry
        return self._ask_read(request, timeout_s).refreshed.applied_index

    def lock(
        self, take: application_pb2.LockRequest, *, timeout_s: float
    ) -> application_pb2.LockState:
        """See `NodeClient.lock`."""
        self._tokens.add(take.proposal_id)
        return self._ask_read(application_pb2.Request(lock=take), timeout_s).lock_state

    def keep(self, token: bytes) -> application_pb2.LockState:
        """See `NodeClient.keep`."""
        request = application_pb2.Request()
        request.keep_lock.proposal_id = token
        return self._ask_read(request, ANSWER_GRACE_S).lock_state

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        """See `NodeClient.unlock`."""
        request = application_pb2.Request()
        request.unlock.proposal_id, request.unlock.keep_rows = token, keep_rows
        if self._stream is not None:  # Else they have ended with the connection.
            with suppress(OperationalError):
                self._ask_read(request, UNLOCK_S)
        if not keep_rows:
            self._tokens.discard(token)

    def note(self, note: application_pb2.LockEvent) -> None:
        """See `NodeClient.note`."""
        self._notes.append(note)

    def status(self, *, timeout_s: float, of_member: bool = False) -> Status:
        """See `NodeClient.status`."""
        request = application_pb2.Request(get_status=application_pb2.GetStatus(of_member=of_member))
        status: Status = json.loads(self._ask_read(request, timeout_s).status.json)
        return status

    def activity(self, *, timeout_s: float) -> dict[str, Any]:
        """See `NodeClient.activity`."""
        request = application_pb2.Request(get_status=application_pb2.GetStatus(activity=True))
        facts: dict[str, Any] = json.loads(self._ask_read(request, timeout_s).status.json)
        return facts

    def close(self) -> None:
        """See `NodeClient.close`."""
        with self._lock:
            stream = self._stream
            if stream is None or self._pool_key is None or self._tokens or self._is_busy:
                self._tokens.clear()
                self._disconnect()
                return
            self._stream = None
            state = self._level, self._cluster_time_ms, self._cluster_time_at, self._time_may_lag
            pool.keep(
                self._pool_key, pool.IdleConnection(stream, self.transaction_bytes_max, *state)
            )

    def _reuse_pooled(self) -> None:
        """Take a connection from the pool, unless this client has one."""
        if self._stream is None and self._pool_key and (kept := pool.take(self._pool_key)):
            self._stream, self.transaction_bytes_max, self._level = kept[:3]
            self._cluster_time_ms, self._cluster_time_at, self._time_may_lag = kept[3:]

    def _ask_read(
        self, request: application_pb2.Request | None, timeout_s: float
    ) -> application_pb2.Response:
        """Send a request that writes nothing, and return the answer."""
        try:
            return self._request(request, timeout_s)
        except UnknownOutcome as unknown:  # A request that writes nothing cannot be uncertain.
            reason = f"The raftnode did not answer: {unknown}"
            raise not_reached(reason, has_remedy=unknown.has_remedy, prefix="") from unknown

    def _request(
        self, request: application_pb2.Request | None, timeout_s: float
    ) -> application_pb2.Response:
        """Send a request and return the answer, one request at a time.

        Other threads simply wait. A signal handler is refused, because it would wait for
        the very thread that it has interrupted.
        """
        with self._lock:
            self._was_interrupted = self._is_busy
            if self._was_interrupted:
                raise OperationalError(INTERRUPTED)
            try:
                self._is_busy = True
                while self._notes and request is not None:
                    request.lock_events.append(self._notes.popleft())
                answer = self._request_with_retries(request, timeout_s)
            finally:
                self._is_busy = False
            if self._was_interrupted and not answer.HasField("outcome"):
                # The handler's error has marked the open transaction for rollback. Without this
                # error Django would roll it back silently.
                raise OperationalError(INTERRUPTED)
            return answer

    def _request_with_retries(
        self, request: application_pb2.Request | None, timeout_s: float
    ) -> application_pb2.Response:
        """Repeat a request until it is answered or the time is up, and reconnect as needed.

        If `request` is None, only connect. Raise `UnknownOutcome` if a raftnode may have accepted
        the request. Otherwise raise `ClusterUnavailable`, and do so early if no raftnode runs.
        """
        deadline = time.monotonic() + timeout_s
        absence = None
        pause = RECONNECT_S_MIN
        maybe_taken = False
        starts = 0
        while True:
            sent = has_remedy = False
            try:
                stream = self._connected(deadline, maybe_taken=maybe_taken)
                if request is None:
                    return application_pb2.Response()
                request.timeout_ms = max(1, int((deadline - time.monotonic()) * 1000))
                _forbid_sending_back(request, maybe_taken=maybe_taken)
                sent = True
                # The node answers an optional lock request promptly, even if it must wait.
                answer_by = time.monotonic() if request.lock.optional else deadline
                answer = self._ask(stream, request, answer_by + ANSWER_GRACE_S)
                while (body := answer.WhichOneof("body")) == "applying":
                    deadline, absence = time.monotonic() + timeout_s, None
                    answer = self._note_time(stream.next_answer(deadline + ANSWER_GRACE_S))
                if body != "error":
                    return answer
                reason = self._handle_refusal(answer.error, maybe_taken=maybe_taken)
            except ConnectionLost as lost:
                self._disconnect()
                maybe_taken = maybe_taken or sent
                reason, has_remedy = str(lost), isinstance(lost, NoRaftnode)
            except LockedOut:
                raise
            except BaseException:
                self._disconnect()  # The connection may be in the middle of a frame.
                raise
            if starts < STARTS_MAX and (took_s := self._start(request, timeout_s, maybe_taken)):
                starts, deadline = starts + 1, deadline + took_s
            left = deadline - time.monotonic()
            absence = absence or NodeAbsence(
                self._path, self._lock_path, worth_a_warning=timeout_s > GRACE_S
            )
            is_gone = absence.should_give_up(reason)
            if left <= 0 or (is_gone and not maybe_taken):
                break
            time.sleep(min(left, pause * (0.5 + random.random())))  # noqa: S311 - jitter
            pause = min(pause * 2, RECONNECT_S_MAX)
        raise (UnknownOutcome if maybe_taken else not_reached)(reason, has_remedy=has_remedy)

    def _start(
        self,
        request: application_pb2.Request | None,
        timeout_s: float,
        maybe_taken: bool,  # noqa: FBT001
    ) -> float:
        """Start a raftnode if none runs and this client may. Return how long that took, or 0."""
        if self._starter is None or timeout_s <= 0 or never_answers(self._path, self._database):
            return 0.0
        # A new node has no locks to keep or release, and looking at a cluster must not start it.
        if request is not None and request.WhichOneof("body") in NEEDS_NO_START:
            if self._starter.is_idle():
                raise not_reached(self._no_raftnode, has_remedy=True, kind=NotRunning)
            return 0.0
        began = time.monotonic()
        try:
            return time.monotonic() - began if self._starter.start() else 0.0
        except ClusterUnavailable as failure:
            if maybe_taken:
                raise UnknownOutcome(reason_of(failure)[0]) from failure
            raise

    def _connected(self, deadline: float, *, maybe_taken: bool) -> Stream:
        """Return the open connection, or open a new one and exchange hello and welcome on it."""
        self._reuse_pooled()
        stream = self._stream
        if stream is not None:
            if stream.is_ours and stream.is_open:
                return stream
            self._disconnect()
        try:
            stream = self._stream = Stream(self._path, deadline)
        except ConnectionLost as lost:
            # The text of a FileNotFoundError would only repeat the path.
            missing = isinstance(lost.__cause__, FileNotFoundError)
            reason = self._no_raftnode if missing else f"{self._no_raftnode} ({lost})"
            cause = never_answers(self._path, self._database) or not_served(self._path, self._alias)
            raise NoRaftnode(cause or reason) from lost
        state = local_state(self._database)
        request = application_pb2.Request()
        request.hello.version = PROTOCOL_VERSION
        request.hello.group = self._group
        request.hello.database = str(self._database)
        request.hello.cluster_id = (state.cluster_id if state else None) or b""
        request.hello.release = __version__
        ask = partial(self._ask_at_start, stream, deadline, maybe_taken=maybe_taken)
        answer = ask(request)
        self.transaction_bytes_max = answer.welcome.transaction_bytes_max
        release = answer.welcome.release
        if not release:
            # Of the releases that do not state their number, only the last has this key.
            status = ask(application_pb2.Request(get_status=application_pb2.GetStatus())).status
            release = LAST_UNANNOUNCED if "copied_bytes" in json.loads(status.json) else ""
        if not is_supported(release):
            message = too_old("This machine's raftnode", release)
            raise (UnknownOutcome if maybe_taken else not_reached)(f"{message}.", has_remedy=True)
        return stream

    def _ask_at_start(
        self,
        stream: Stream,
        deadline: float,
        request: application_pb2.Request,
        *,
        maybe_taken: bool,
    ) -> application_pb2.Response:
        """Send a request without whose answer the connection is of no use."""
        answer = self._ask(stream, request, max(deadline, time.monotonic() + ANSWER_GRACE_S))
        if answer.WhichOneof("body") == "error":
            raise ConnectionLost(self._handle_refusal(answer.error, maybe_taken=maybe_taken))
        return answer

    def _ask(
        self, stream: Stream, request: application_pb2.Request, deadline: float
    ) -> application_pb2.Response:
        return self._note_time(stream.ask(request, deadline))

    def _note_time(self, answer: application_pb2.Response) -> application_pb2.Response:
        if time_ms := answer.cluster_time_ms:
            self._cluster_time_ms, self._time_may_lag = time_ms, answer.time_may_lag
            self._cluster_time_at = time.monotonic()
            self._level = max(1, answer.format_version)
        return answer

    def _handle_refusal(self, refusal: application_pb2.ErrorResponse, *, maybe_taken: bool) -> str:
        """Raise the exception for a final refusal. For a temporary one, return the reason.

        `maybe_taken` says that a raftnode which has since gone away may have accepted the request.
        """
        reason, message = refusal.reason, refusal.message
        if reason == Reason.BUSY:
            return f"the raftnode is busy: {message}"
        if reason == Reason.LOCKED:
            if not maybe_taken:
                raise LockedOut
            return message
        if reason == Reason.STOPPING:
            self._disconnect()
            return message
        if reason == Reason.TOO_LARGE and not maybe_taken:
            raise TransactionTooLarge(message)
        if reason == Reason.NOT_POSSIBLE:
            raise OperationalError(message)
        if reason == Reason.UNCERTAIN or maybe_taken:
            # "Nothing was written" holds for this raftnode, but not for those asked before it.
            raise UnknownOutcome(message.removeprefix(NOTHING_WRITTEN))
        raise ClusterUnavailable(message)

    @property
    def _no_raftnode(self) -> str:
        if self._starter is not None:
            return (
                f"no raftnode answers at {self._path}; one starts when a write needs it, and logs "
                f"to {self._starter.log}. To keep one running: manage.py raftnode"
            )
        return f"no raftnode answers at {self._path}; start it with: manage.py raftnode"

    def _disconnect(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    def _uncertain(
        self, proposal_id: bytes, command: bytes, unknown: UnknownOutcome
    ) -> CommitUncertain:
        state = local_state(self._database)
        cluster_id = (state.cluster_id if state else None) or b""
        expires_at_ms = decode_command(command).expires_at_ms
        uncertain = CommitToken(self._alias, proposal_id, expires_at_ms, cluster_id)
        return CommitUncertain(
            f"The write may or may not have been made: {unknown}",
            str(uncertain),
            resolver=lambda timeout_s: self.resolve(uncertain, timeout_s=timeout_s),
        )

    def resolve(self, uncertain: CommitToken, *, timeout_s: float) -> bool | None:
        """See `NodeClient.resolve`."""
        deadline = time.monotonic() + timeout_s
        while (left := deadline - time.monotonic()) > 0:
            try:
                # The database's cluster time decides about expiry, and only entries advance it.
                self.refresh(timeout_s=left, by_entry=True)
            except ClusterUnavailable:
                return None
            apply_result, state = local_outcome(self._database, uncertain.proposal_id)
            if apply_result is not None:
                return apply_result.kind is ApplyResultKind.APPLIED
            cluster_id = (state.cluster_id if state else None) or b""
            if uncertain.cluster_id and cluster_id != uncertain.cluster_id:
                raise ValueError("The token belongs to a write of another cluster. Ask there.")
            time_ms = state.time_ms if state else 0
            if time_ms > uncertain.expires_at_ms:
                # After the grace period the stored outcome may have been pruned, so it is unknown.
                pruned = time_ms > uncertain.expires_at_ms + OUTCOME_GRACE_MS
                return None if pruned else False
            wait_s = min(
                deadline - time.monotonic(), (uncertain.expires_at_ms - time_ms + 1) / 1000
            )
            time.sleep(max(wait_s, 0.0))
        return None


def _forbid_sending_back(request: application_pb2.Request, *, maybe_taken: bool) -> None:
    """A proposal that may be in the log cannot be sent in another way, so the node must keep it."""
    if maybe_taken and request.propose.fail_if_locked:
        request.propose.fail_if_locked = False
