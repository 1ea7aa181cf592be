"""Handles the requests that application processes send over the application socket.

A session begins with a hello message that identifies the client's group, database file and cluster.
Without this check, a misconfigured process could read from one database and write to another.
"""

from __future__ import annotations

import json
import logging
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from raftdjango import __version__
from raftdjango.formats.entries import ApplyResultKind, encode_apply_result
from raftdjango.formats.entries.locked_rows import is_write
from raftdjango.formats.wire import application_pb2
from raftdjango.formats.wire.releases import describe_old_app_release, is_supported
from raftdjango.node.database.memory_check import describe_memory_shortage
from raftdjango.node.limits import APP_REQUESTS_MAX
from raftdjango.node.problems import Blocks, ProblemKind, describe_not_ready
from raftdjango.node.raft.proposals.pending import FailureReason, RequestFailure, nothing_written

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.app_socket.frames import ParsedRequest
    from raftdjango.node.app_socket.server import Responder
    from raftdjango.node.applier import Applied
    from raftdjango.node.context import Context
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.replication import RaftReplication
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.activity.exchange import ActivityExchange

logger = logging.getLogger("raftdjango.node")

PROTOCOL_VERSION = 1
NO_MAJORITY = (
    "The cluster has been without a leader for some time, probably because a majority of the "
    "nodes is unreachable."
)
REQUEST_TIMEOUT_S_MAX = 3600.0
"""Maximum timeout that a client can request."""
OUTDATED_APP_WARNING_S = 60.0
"""How long the node's status shows a warning after an outdated application process is rejected.

The warning expires because the process may have exited in the meantime.
"""


class HasStatus(Protocol):
    def status(self) -> Status: ...


class ServedGroup(HasStatus, Protocol):
    """The attributes of a member's `Group` that a session uses."""

    state: GroupState
    database: LocalDatabase
    raft: RaftReplication
    activity: ActivityExchange

    def readiness(self) -> Status: ...

    async def encoded_entries(self, after: int) -> bytes: ...


class AppSession:
    """Handles the requests of one connection. Use this class only on the event loop.

    Set `has_valid_hello` if a replica relays the connection and has already validated the client's
    hello message.
    """

    def __init__(
        self, connection: Responder, group: ServedGroup, *, has_valid_hello: bool = False
    ) -> None:
        raft = group.raft
        self._group = group
        self._state = group.state
        self._group_commit = raft.loop.group_commit
        self._meter = group.activity.meter
        self._proposals = raft.proposals
        self._locks = raft.locks
        self._reads = raft.reads
        self._connection: Responder | None = connection
        self._is_greeted = has_valid_hello
        self._pending_request_count = 0
        self._locking_proposal_ids: set[bytes] = set()
        """The proposal ids of the client's transactions that hold or are waiting for locks."""

    def handle_request(self, parsed: ParsedRequest) -> None:
        """Validate and dispatch a request. The handler may respond immediately or later."""
        connection = self._connection
        if connection is None:
            return
        request = parsed.request
        request_type = request.WhichOneof("body")
        if request_type == "hello":
            self._handle_hello(request)
            return
        if request_type == "wait_for_changes" and self._is_greeted:
            self._state.wakeups.wait(connection, request)
            return
        handler = self._HANDLERS.get(request_type or "")
        if handler is None or not self._is_greeted:
            connection.reject_malformed(
                request.sequence,
                "The raftnode expected a hello message followed by valid requests.",
            )
        elif self._pending_request_count >= APP_REQUESTS_MAX:
            connection.send_error(
                request.sequence,
                application_pb2.ErrorResponse.BUSY,
                "This connection has too many pending requests.",
            )
        else:
            self._pending_request_count += 1
            self._record_activity(request, request_type)
            timeout_s = min(request.timeout_ms / 1000, REQUEST_TIMEOUT_S_MAX)
            handler(self, parsed, self._state.now() + timeout_s)

    def _record_activity(self, request: application_pb2.Request, request_type: str | None) -> None:
        if request.lock_events:
            self._meter.on_lock_events(request.lock_events)
        elif request_type == "get_status":
            return  # Health checks request the status all the time, even on an idle site.
        self._state.ticker.wake()

    def on_closed(self, *, keeps_rows: bool = False) -> None:
        """Release the client's locks after its connection has closed."""
        if self._connection is not None:
            self._state.wakeups.forget(self._connection)
        self._connection = None
        for proposal_id in list(self._locking_proposal_ids):
            self._meter.on_end(proposal_id)
            if keeps_rows:
                self._locks.forget(proposal_id)
            else:
                self._locks.end(proposal_id)
        self._locking_proposal_ids.clear()

    def _handle_hello(self, request: application_pb2.Request) -> None:
        state = self._state
        connection = self._connection
        assert connection is not None
        if not is_supported(request.hello.release):
            self._report_outdated_app(request.hello.release)
        if not check_hello(connection, request, state.name, state.database, state.cluster_id):
            return
        self._is_greeted = True
        response = self._new_response(request.sequence)
        response.welcome.cluster_id = state.cluster_id
        response.welcome.release = __version__
        response.welcome.node_id = state.node_id
        response.welcome.transaction_bytes_max = state.settings.transaction_bytes_max
        connection.respond(response)

    def _report_outdated_app(self, release: str) -> None:
        state = self._state
        message = describe_old_app_release(release)
        if not state.problems[ProblemKind.OLD_WORKER]:
            logger.error("Group %s: %s", state.name, message)
        expires_at = state.now() + OUTDATED_APP_WARNING_S
        state.problems.watch(
            ProblemKind.OLD_WORKER, lambda: message if state.now() < expires_at else ""
        )

    def _propose(self, parsed: ParsedRequest, deadline: float) -> None:
        requested_at = self._state.now()
        proposal_id = parsed.request.propose.proposal_id
        if self._locking_proposal_ids:
            self._meter.on_end(proposal_id)

        def submit() -> None:
            try:
                self._submit(parsed, requested_at, deadline)
            except Exception:
                # No response will be sent, so close the connection to make the client retry.
                if self._connection is not None:
                    self._connection.close()
                raise

        holds_rows = parsed.request.propose.holds_rows
        if self._fails_fast(holds_rows=holds_rows) and proposal_id not in self._proposals:
            failure = RequestFailure(FailureReason.UNAVAILABLE, nothing_written(NO_MAJORITY))
            self._send_failure(parsed.request.sequence, self._proposals.close_failure or failure)
            return
        state = self._state
        shortage = describe_memory_shortage(len(parsed.command), state.machine, state.peers)
        if shortage and proposal_id not in self._proposals:
            self._end_locks(proposal_id)
            failure = RequestFailure(FailureReason.TOO_LARGE, shortage)
            self._send_failure(parsed.request.sequence, failure)
            return
        has_write_lock = self._locks.manager.is_from_holder(proposal_id)
        self._group_commit.add(submit, len(parsed.command), immediately=has_write_lock)

    def _fails_fast(self, *, holds_rows: bool) -> bool:
        """Return whether to reject a request at once because of an outage.

        A holder of row locks waits instead, because its failure would make a worker repeat its job.
        """
        return self._state.is_read_only and not holds_rows

    def _submit(self, parsed: ParsedRequest, requested_at: float, deadline: float) -> None:
        propose = parsed.request.propose
        # The callbacks must not refer to the request, which holds another copy of the command.
        proposal_id = propose.proposal_id
        holds_rows = propose.holds_rows
        sequence = parsed.request.sequence
        error = parsed.validation_error()
        if error is not None:
            if self._connection is not None:
                self._connection.reject_malformed(sequence, error)
            return

        is_blind = propose.fail_if_locked and proposal_id not in self._locking_proposal_ids
        if is_blind and propose.wait_while_applying and self._group.database.long_entry.index:
            # Once appended, the write would have to wait indefinitely for the long-running entry.
            # Make the client queue for the write lock instead, because that wait can time out.
            message = "The node is applying a long-running entry."
            self._send_failure(sequence, RequestFailure(FailureReason.LOCKED, message))
            return

        counts_as_write = is_write(parsed.command)

        def on_settled(result: Applied | RequestFailure) -> None:
            self._release_after_proposal(proposal_id, result, holds_rows=holds_rows)
            if isinstance(result, RequestFailure):
                self._send_failure(sequence, result)
                return
            self._send_outcome(sequence, result)
            if counts_as_write and _is_applied(result):
                self._meter.on_commit(requested_at)

        on_applying = None
        if propose.wait_while_applying:
            on_applying = partial(self._send_applying, sequence)
        self._proposals.submit(
            proposal_id,
            parsed.command,
            deadline=deadline,
            on_settled=on_settled,
            fail_if_locked=propose.fail_if_locked,
            on_applying=on_applying,
        )

    def _release_after_proposal(
        self, proposal_id: bytes, result: Applied | RequestFailure, *, holds_rows: bool
    ) -> None:
        """Release the locks that the transaction cannot need for another attempt."""
        if isinstance(result, RequestFailure) and result.reason is FailureReason.LOCKED:
            return
        entry_index = 0 if isinstance(result, RequestFailure) else result.index
        if not holds_rows:
            self._end_locks(proposal_id, entry_index=entry_index)
        elif _is_applied(result):
            self._locking_proposal_ids.discard(proposal_id)
            self._locks.end(proposal_id, entry_index=entry_index)
        else:
            self._locks.unlock(proposal_id)

    def _end_locks(self, proposal_id: bytes, *, entry_index: int = 0) -> None:
        if proposal_id in self._locking_proposal_ids:
            self._locking_proposal_ids.discard(proposal_id)
            self._locks.end(proposal_id, entry_index=entry_index)

    def _send_applying(self, sequence: int) -> None:
        if self._connection is not None:
            response = self._new_response(sequence)
            response.applying.SetInParent()
            self._connection.respond(response)

    def _send_outcome(self, sequence: int, applied: Applied) -> None:
        apply_result = applied.result
        assert apply_result is not None
        if self._connection is None:
            return
        response = self._new_response(sequence)
        outcome = response.outcome
        outcome.apply_result = encode_apply_result(apply_result)
        outcome.log_index = applied.index
        if apply_result.kind is not ApplyResultKind.APPLIED:
            winner_index = self._group.database.runner.winners.find(applied.index, apply_result)
            outcome.winner_index = winner_index or self._state.applied_index
        self._send(response)

    def _refresh(self, parsed: ParsedRequest, deadline: float) -> None:
        sequence = parsed.request.sequence

        def on_refreshed(result: int | RequestFailure) -> None:
            if isinstance(result, RequestFailure):
                self._send_failure(sequence, result)
                return
            response = self._new_response(sequence)
            response.refreshed.applied_index = result
            self._send(response)

        by_entry = parsed.request.refresh.by_entry
        # Fail fast during an outage, unless `by_entry` is set. `CommitUncertain.resolve()` sets
        # this flag and needs to wait until the outage is over.
        if self._state.is_read_only and not by_entry:
            message = f"Consistent reads are unavailable. {NO_MAJORITY}"
            failure = RequestFailure(FailureReason.UNAVAILABLE, message)
            on_refreshed(self._proposals.close_failure or failure)
            return
        self._reads.refresh(
            deadline=deadline,
            on_refreshed=on_refreshed,
            by_entry=by_entry,
            may_skip_migration=parsed.request.refresh.may_skip_migration,
        )

    def _acquire_lock(self, parsed: ParsedRequest, deadline: float) -> None:
        sequence = parsed.request.sequence
        lock_request = parsed.request.lock

        def on_lock_state(lock: application_pb2.LockState) -> None:
            if lock_request.proposal_id not in self._locks and not lock_request.holds_rows:
                self._locking_proposal_ids.discard(lock_request.proposal_id)
            if lock.stopping:
                self._send_failure(sequence, RequestFailure(FailureReason.STOPPING, lock.reason))
            else:
                self._send_lock_state(sequence, lock)
            self._meter.on_lock_response(lock_request.proposal_id, lock)

        if self._proposals.close_failure is not None:
            self._send_failure(sequence, self._proposals.close_failure)
            return
        reason = self._state.problems.blocking(Blocks.WRITES)
        if reason or self._fails_fast(holds_rows=lock_request.holds_rows):
            on_lock_state(application_pb2.LockState(reason=reason or NO_MAJORITY))
            return
        self._locking_proposal_ids.add(lock_request.proposal_id)
        self._meter.on_lock_request(lock_request)
        self._locks.acquire(lock_request, deadline=deadline, reply=on_lock_state)

    def _renew_lock(self, parsed: ParsedRequest, deadline: float) -> None:
        keep_lock = parsed.request.keep_lock
        if keep_lock.rows:
            self._locking_proposal_ids.discard(keep_lock.previous_proposal_id)
            self._send_lock_state(parsed.request.sequence, self._locks.restore_rows(keep_lock))
            return
        lock = self._locks.keep_alive(
            keep_lock.proposal_id, waits_for_rows=keep_lock.waits_for_rows
        )
        if lock.granted and keep_lock.release_after:
            self._meter.on_end(keep_lock.proposal_id)
            self._locks.release_after(keep_lock.proposal_id, keep_lock.release_after)
        self._send_lock_state(parsed.request.sequence, lock)

    def _release_lock(self, parsed: ParsedRequest, deadline: float) -> None:
        unlock = parsed.request.unlock
        self._meter.on_end(unlock.proposal_id)
        if unlock.keep_rows:
            self._locks.unlock(unlock.proposal_id)
        else:
            self._locking_proposal_ids.discard(unlock.proposal_id)
            self._locks.end(unlock.proposal_id)
        self._send_lock_state(parsed.request.sequence, application_pb2.LockState())

    def _send_lock_state(self, sequence: int, lock: application_pb2.LockState) -> None:
        response = self._new_response(sequence)
        response.lock_state.CopyFrom(lock)
        if lock.waiting:
            response.lock_state.applied_index = self._state.applied_index
            response.lock_state.expected_wait_s = self._group.activity.expected_wait_s
        self._send(response)

    def _get_status(self, parsed: ParsedRequest, deadline: float) -> None:
        response = self._new_response(parsed.request.sequence)
        if parsed.request.get_status.activity:
            response.status.json = json.dumps(self._group.activity.to_json())
        elif parsed.request.get_status.readiness:
            response.status.json = json.dumps(self._group.readiness())
        else:
            response.status.json = json.dumps(self._group.status())
        self._send(response)

    def _get_entries(self, parsed: ParsedRequest, deadline: float) -> None:
        async def respond() -> None:
            entries = await self._group.encoded_entries(parsed.request.get_entries.after)
            response = self._new_response(parsed.request.sequence)
            response.entries = entries
            self._send(response)

        self._state.tasks.start(respond())

    def _new_response(self, sequence: int) -> application_pb2.Response:
        state = self._state
        return application_pb2.Response(
            sequence=sequence,
            cluster_time_ms=state.cluster_time_ms(),
            format_version=state.format_version,
            time_may_lag=not state.has_caught_up,
        )

    def _send(self, response: application_pb2.Response) -> None:
        self._pending_request_count -= 1
        if self._connection is not None:
            self._connection.respond(response)

    def _send_failure(self, sequence: int, failure: RequestFailure) -> None:
        response = self._new_response(sequence)
        response.error.reason = failure.reason.value
        response.error.message = failure.message
        self._send(response)

    _HANDLERS: dict[str, Callable[[AppSession, ParsedRequest, float], None]] = {
        "propose": _propose,
        "refresh": _refresh,
        "get_status": _get_status,
        "get_entries": _get_entries,
        "lock": _acquire_lock,
        "keep_lock": _renew_lock,
        "unlock": _release_lock,
    }


class ClosedSession:
    """Handles the requests of one connection while a member's database is closed."""

    def __init__(
        self, connection: Responder, context: Context, member: HasStatus, *, is_disk_full: bool
    ) -> None:
        self._connection = connection
        self._context = context
        self._member = member
        self._is_disk_full = is_disk_full

    def handle_request(self, parsed: ParsedRequest) -> None:
        """Respond to hello and status requests, and reject all other requests."""
        context = self._context
        request = parsed.request
        # The cluster time is only a placeholder. `time_may_lag` makes the client fetch the time
        # again before relying on it.
        response = application_pb2.Response(
            sequence=request.sequence,
            cluster_time_ms=1,
            time_may_lag=True,
            format_version=context.format_version,
        )
        match request.WhichOneof("body"):
            case "hello":
                response.welcome.release = __version__
                response.welcome.transaction_bytes_max = context.settings.transaction_bytes_max
            case "get_status":
                response.status.json = json.dumps(self._member.status())
            case _:
                self._set_not_ready_error(response)
        self._connection.respond(response)

    def on_closed(self, *, keeps_rows: bool = False) -> None:
        """Do nothing, because a client cannot hold locks while the database is closed."""

    def _set_not_ready_error(self, response: application_pb2.Response) -> None:
        """Set the error in `response`. The error is retryable unless the disk is full."""
        message = describe_not_ready(
            f"Node {self._context.machine}", self._member.status()["not_ready_reason"]
        )
        if self._is_disk_full:
            response.error.reason = application_pb2.ErrorResponse.STOPPED_APPLYING
            response.error.message = nothing_written(message)
        else:
            response.error.reason = application_pb2.ErrorResponse.STOPPING
            response.error.message = message


def _is_applied(result: Applied | RequestFailure) -> bool:
    if isinstance(result, RequestFailure) or result.result is None:
        return False
    return result.result.kind is ApplyResultKind.APPLIED


def check_hello(
    connection: Responder,
    request: application_pb2.Request,
    group: str,
    database: Path,
    cluster_id: bytes,
) -> bool:
    """Return whether a client may use this group. If not, send an error and disconnect."""
    if not is_supported(request.hello.release):
        # Use `UNAVAILABLE` because clients of all releases handle it correctly: they raise an
        # exception with this message, and still report an unconfirmed commit as uncertain.
        message = describe_old_app_release(request.hello.release)
        connection.send_error(request.sequence, application_pb2.ErrorResponse.UNAVAILABLE, message)
        connection.close()
        return False
    if request.hello.version != PROTOCOL_VERSION:
        connection.reject_malformed(
            request.sequence,
            f"The application process uses version {request.hello.version} of the socket protocol, "
            f"but the raftnode uses version {PROTOCOL_VERSION}. Restart both with the same release "
            "of raftdjango.",
        )
        return False
    mismatch = _describe_mismatch(request.hello, group, database, cluster_id)
    if mismatch is not None:
        connection.send_error(
            request.sequence, application_pb2.ErrorResponse.WRONG_DATABASE, mismatch
        )
        connection.close()
        return False
    return True


def _describe_mismatch(
    hello: application_pb2.Hello, group: str, database: Path, cluster_id: bytes
) -> str | None:
    """Describe how the client's database differs from the group's, or return None if they match."""
    if hello.group != group:
        return (
            f"The application process requested group {hello.group!r}, but this socket serves "
            f"group {group!r}."
        )
    client_database = Path(hello.database)
    # The same file can have different paths because of symbolic links or mounts.
    if client_database != database and not _is_same_file(client_database, database):
        return (
            f"The application process uses the database file {client_database}, but the raftnode "
            f"uses {database}."
        )
    if hello.cluster_id and cluster_id and hello.cluster_id != cluster_id:
        return (
            f"The application's database file belongs to cluster {hello.cluster_id.hex()}, but the "
            f"raftnode belongs to cluster {cluster_id.hex()}."
        )
    return None


def _is_same_file(first: Path, second: Path) -> bool:
    # Use only stat(). Opening and closing the file would release this process's SQLite locks.
    try:
        return first.samefile(second)
    except OSError:
        return False
