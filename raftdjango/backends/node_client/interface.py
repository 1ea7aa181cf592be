"""The interface between an application process and its raftnode, with its results and errors."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries.immutable import immutable
from raftdjango.formats.wire.legacy_texts import NOTHING_WRITTEN

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.formats.entries import ApplyResult
    from raftdjango.formats.wire.application_pb2 import LockEvent, LockRequest, LockState
    from raftdjango.formats.wire.commit_token import CommitToken
    from raftdjango.formats.wire.status import Status

INTERRUPTED = (
    "A signal handler used the database connection while the connection was waiting for the "
    "raftnode, so this call was rejected. Set a flag in the handler instead, and write after the "
    "handler returns."
)


def unavailable_error(
    reason: str,
    *,
    has_remedy: bool,
    prefix: str = NOTHING_WRITTEN,
    kind: type[ClusterUnavailable] = ClusterUnavailable,
) -> ClusterUnavailable:
    """Return the exception to raise when no raftnode has responded to a request."""
    error = kind(prefix + reason)
    error._reason = reason, has_remedy
    return error


def failure_reason(error: Exception) -> tuple[str, bool]:
    """Return the reason why a request failed, and whether that reason includes a remedy.

    The reason omits the prefix added by `unavailable_error`, which is relevant only to writes.
    """
    if isinstance(error, ClusterUnavailable) and error._reason is not None:
        return error._reason
    return str(error), False


class LockedOut(Exception):
    """A proposal was not appended because another transaction holds a conflicting lock."""


@immutable
class Outcome:
    """The result of a proposal, available once the proposal has been applied locally."""

    apply_result: ApplyResult
    log_index: int
    winner_index: int = 0
    """After a conflict, a hint giving the log index at which the conflicting write is visible."""


class NodeClient(Protocol):
    """A single-threaded client for the local raftnode, with one instance per connection."""

    transaction_bytes_max: int
    """Maximum size of an encoded command that the node accepts."""

    def cluster_time_ms(self) -> int:
        """Return an estimate of the current cluster time, for computing `expires_at_ms`.

        If the node has just started, wait until it has caught up, or raise `ClusterUnavailable`.
        """

    def format_version(self) -> int:
        """Return the cluster's format version as of this node's last applied entry.

        The format version limits what a proposal may contain. See docs/internals/formats.md.
        """

    def propose(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        timeout_s: float,
        fail_if_locked: bool = False,
        wait_while_applying: bool = False,
    ) -> Outcome:
        """Propose a command, and wait until this node has applied its entry.

        If the node restarts before the timeout, resend the proposal with the same id. Raise
        `ClusterUnavailable`, `CommitUncertain` or `TransactionTooLarge` on failure. If
        `fail_if_locked` is true, raise `LockedOut` if another transaction holds a conflicting lock.

        If `wait_while_applying` is true, restart the timeout whenever the node reports that it is
        still applying committed entries.
        """

    def propose_leases(
        self, commands: Mapping[bytes, bytes], *, timeout_s: float, releasing: bytes = b""
    ) -> dict[bytes, ApplyResult]:
        """Propose key leases concurrently, and wait until this node has applied them.

        The commands and their results are keyed by proposal id. A lease whose result is not known
        in time is omitted. If `releasing` is the lock holder's token, the leader may release the
        write lock as soon as it has appended the leases. The caller must still call `unlock`.
        """

    def refresh(
        self, *, timeout_s: float, may_skip_migration: bool = False, retry: bool = True
    ) -> int:
        """Wait until this node has applied all committed entries, and return its applied index.

        If `may_skip_migration` is true, don't wait for a migration whose command is still running.
        If `retry` is false, fail at once if the raftnode is not running or rejects the request.
        """

    def lock(self, request: LockRequest, *, timeout_s: float) -> LockState:
        """Request row locks or the write lock, as described in `formats/wire/application.proto`.

        Raise `ClusterUnavailable` if the raftnode does not respond in time or is rejecting writes.
        """

    def keep_alive(self, token: bytes, *, waits_for_rows: bool = False) -> LockState:
        """Send a keep-alive for a transaction's write lock and row locks, and return their state.

        Any client may call this method, not just the client that requested the lock.
        `waits_for_rows` tells waiters that the holder is waiting for rows in another database.
        """

    def restore_rows(self, token: bytes, rows: bytes, *, previous_token: bytes = b"") -> LockState:
        """Tell the raftnode of row locks that it does not know the transaction to hold.

        `previous_token` is the token under which the rows were locked, if its proposal has
        conflicted. The response has `denied` set if the locks have already ended.
        """

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        """Release a transaction's locks, unless its proposal has already released them."""

    def queue_lock_event(self, event: LockEvent) -> None:
        """Queue a lock event, to be sent with the next request for the node's statistics."""

    def resolve(self, uncertain: CommitToken, *, timeout_s: float) -> bool | None:
        """Determine whether a proposal from any node was applied. See `CommitUncertain.resolve`."""

    def status(self, *, timeout_s: float, of_member: bool = False) -> Status:
        """Return the node's status, as printed by `raftctl status --json`.

        If `of_member` is true and the node is a replica, return the status of the member to which
        the replica forwards writes.
        """

    def activity(self, *, timeout_s: float) -> dict[str, Any]:
        """Return the write activity of the last hour, for use by `ops/health/activity.py`."""

    def close(self) -> None:
        """Release the connection. The client reconnects if it is used again."""
