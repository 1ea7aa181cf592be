"""The operations that a worker can ask of its raftnode, and their results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from raftdjango.entries.immutable import immutable
from raftdjango.exceptions import ClusterUnavailable

if TYPE_CHECKING:
    from raftdjango.entries import ApplyResult
    from raftdjango.wire.application_pb2 import LockEvent, LockRequest, LockState
    from raftdjango.wire.commit_token import CommitToken
    from raftdjango.wire.status import Status

INTERRUPTED = (
    "A signal handler used the database connection while that waited for the raftnode, so this "
    "call was refused. Set a flag in the handler, and write after it has returned."
)
NOTHING_WRITTEN = "Nothing was written: "
"""The start of a message about a write that certainly failed. Raftnodes use the same words."""


def not_reached(
    reason: str,
    *,
    has_remedy: bool,
    prefix: str = NOTHING_WRITTEN,
    kind: type[ClusterUnavailable] = ClusterUnavailable,
) -> ClusterUnavailable:
    """Return the error for a request that no raftnode has answered."""
    error = kind(prefix + reason)
    error._reason = reason, has_remedy
    return error


def reason_of(error: Exception) -> tuple[str, bool]:
    """Return why a request failed, in words that also fit one that was no write.

    The second value is True if those words name the remedy, so that no general advice is needed.
    """
    known = error._reason if isinstance(error, ClusterUnavailable) else None
    return known or (str(error), False)


class LockedOut(Exception):
    """The leader did not append a proposal, because another transaction holds a lock it needs."""


@immutable
class Outcome:
    """The result of a proposal. A client returns it once the local database has applied it."""

    apply_result: ApplyResult
    log_index: int
    winner_index: int = 0
    """After a conflict, a hint: the log index from which the local database shows the winner."""


class NodeClient(Protocol):
    """A client of the local raftnode. Each database connection has its own, for one thread."""

    transaction_bytes_max: int
    """The size of the largest encoded command that the node accepts."""

    def cluster_time_ms(self) -> int:
        """Return an estimate of the current cluster time, from which to compute `expires_at_ms`.

        If the node has just started, wait until it has caught up, or raise `ClusterUnavailable`.
        """

    def format_version(self) -> int:
        """Return the cluster's level, as far as this node has applied the log.

        The level limits what a proposal may contain: see docs/internals/formats.md.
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

        If the node restarts before the timeout, propose it again under the same id. Raise
        `ClusterUnavailable`, `CommitUncertain` or `TransactionTooLarge` on failure. With
        `fail_if_locked`, raise `LockedOut` if another transaction holds a lock that it needs.

        A `patient` call also waits for as long as the node is applying committed entries. Its
        timeout begins anew whenever the node says so.
        """

    def refresh(self, *, timeout_s: float) -> int:
        """Wait until this node has applied all that is committed now. Return its applied index."""

    def lock(self, take: LockRequest, *, timeout_s: float) -> LockState:
        """Request row locks or the write lock, as `wire/application.proto` describes.

        Raise `ClusterUnavailable` if no raftnode answers in time, or if it accepts no writes.
        """

    def keep(self, token: bytes) -> LockState:
        """Tell the node that the holder of the write lock is alive, and return the lock's state.

        The call may come from another client than the one that requested the lock.
        """

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        """Release the locks of a transaction whose proposal has not released them."""

    def note(self, note: LockEvent) -> None:
        """Have the next request tell the node of an event that it counts for operators."""

    def resolve(self, uncertain: CommitToken, *, timeout_s: float) -> bool | None:
        """Find out whether a proposal from any node was applied: see `CommitUncertain.resolve`."""

    def status(self, *, timeout_s: float, of_member: bool = False) -> Status:
        """Return the node's status, as `raftctl status --json` prints it.

        With `of_member`, a replica returns that of the member to which it passes its writes.
        """

    def activity(self, *, timeout_s: float) -> dict[str, Any]:
        """Return the last hour's writes, which `ops/health/activity.py` reads."""

    def close(self) -> None:
        """Release the connection. The client reconnects if it is used again."""
