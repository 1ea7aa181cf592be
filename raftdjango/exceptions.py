"""Exceptions raised by replicated reads and writes.

All of these exceptions are subclasses of `django.db.OperationalError`. Ordinary constraint
violations raise `django.db.IntegrityError`, as in any Django project.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from django.db import IntegrityError, OperationalError, connections

from raftdjango.formats.sql.row_names import model_label
from raftdjango.formats.wire.commit_token import CommitToken

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "ChangesLost",
    "ClusterUnavailable",
    "CommitUncertain",
    "ConstraintConflict",
    "LockLost",
    "LockNotAcquired",
    "MigrationLockLost",
    "NotEnoughSpace",
    "NotReplicable",
    "ReplicationError",
    "TransactionConflict",
    "TransactionTooLarge",
]


class ReplicationError(OperationalError):
    """Base class for all errors that raftdjango raises when reading or writing data."""


class TransactionConflict(ReplicationError):
    """Another transaction modified data that this transaction had read.

    Nothing was written, so the transaction can be retried, unless its code has other side effects.
    """

    _was_slow = False
    """Whether the statements took so long that another attempt must keep the write lock."""
    _exceeded_hold_limit = False
    """Whether a statement needed the write lock for longer than the mode allows."""

    def __init__(
        self,
        message: str,
        *,
        table: str = "",
        key: tuple[Any, ...] = (),
        log_index: int = 0,
        stale_read: bool = False,
    ) -> None:
        super().__init__(message)
        self.table = table
        self.key = key
        """The stored primary key of the conflicting row, with one value per key column."""
        self.log_index = log_index
        """The log index that a node must apply before the conflicting change is visible there."""
        self.stale_read = stale_read
        """Whether a query returned a different result when the transaction was replayed."""

    @property
    def model(self) -> str | None:
        """The conflicting row's model as `app_label.Model`, or None if the model is unknown."""
        return model_label(self.table)


class ConstraintConflict(TransactionConflict, IntegrityError):
    """A concurrent write caused the transaction to violate a constraint at commit time.

    This exception is also an `IntegrityError`, so `get_or_create()` handles it. Like any other
    conflict, it causes `atomic_retry` to retry the transaction.
    """


class ClusterUnavailable(ReplicationError):
    """The operation timed out waiting for a majority or the write lock. Nothing was written."""

    _reason: tuple[str, bool] | None = None
    """A `(reason, includes_remedy)` pair that describes the failure. See `failure_reason()`."""
    _is_contention = False

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        last_outage_error.created_at = time.monotonic()


def lock_contention(message: str) -> ClusterUnavailable:
    """Return the error for a lock that another transaction holds, in a cluster that works."""
    error = ClusterUnavailable(message)
    error._is_contention = True
    return error


def is_caused_by_outage(error: BaseException) -> bool:
    """Return whether a query has failed for a reason that does not exist on plain SQLite."""
    if isinstance(error, ClusterUnavailable):
        return not error._is_contention
    return isinstance(error, CommitUncertain)


class CommitUncertain(ReplicationError):
    """The write timed out after it was sent to the cluster, so it may or may not be applied."""

    def __init__(
        self,
        message: str,
        token: str = "",
        *,
        resolver: Callable[[float], bool | None] | None = None,
    ) -> None:
        # Include the token in `args` because pickle and other serializers rebuild an exception from
        # its arguments.
        super().__init__(message, token)
        self.token = token
        """A string that identifies the write.

        Pass it to `raftdjango.transaction.resolve()` to determine the outcome in another process.
        """
        self._resolver = resolver
        last_outage_error.created_at = time.monotonic()

    def __str__(self) -> str:
        return str(self.args[0])

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the error without its resolver, which is tied to a local connection."""
        return type(self), self.args, {**vars(self), "_resolver": None}

    def resolve(self, timeout_s: float = 30.0) -> bool | None:
        """Return True if the write was applied, False if it never will be, or None if unknown."""
        if self._resolver is not None:
            with suppress(ValueError):  # The error has no token.
                _yield_before_resolving(CommitToken.parse(self.token).alias)
            return self._resolver(timeout_s)
        if not self.token:
            return None
        return resolve_token(self.token, timeout_s)


OUTAGE_ERRORS = (ClusterUnavailable, CommitUncertain)
last_outage_error = SimpleNamespace(created_at=-math.inf)
"""The monotonic time of this process's latest such error, for the patch of error emails."""


def resolve_token(token: str, timeout_s: float) -> bool | None:
    """Query the local raftnode for the outcome of the write that a commit token identifies."""
    commit_token = CommitToken.parse(token)
    replication = getattr(connections[commit_token.alias], "replication", None)
    if replication is None:
        raise ValueError(
            f"The token refers to database {commit_token.alias!r}, which is not replicated "
            "according to this process's settings."
        )
    _yield_before_resolving(commit_token.alias)
    was_applied: bool | None = replication.client.resolve(commit_token, timeout_s=timeout_s)
    return was_applied


def _yield_before_resolving(alias: str) -> None:
    """Release this thread's write lock, which could keep the awaited entries from being applied."""
    connection: Any = connections[alias]
    if connection.replication.has_write_lock:
        with connection.wrap_database_errors:
            connection.replication.transaction.yields.before_waiting()


class TransactionTooLarge(ReplicationError):
    """A transaction exceeds `TRANSACTION_BYTES_MAX`, or a machine's memory or free disk space.

    Nothing was written.
    """


class NotEnoughSpace(TransactionTooLarge):
    """A machine has too little free disk space for a migration. Nothing was written."""


class MigrationLockLost(ReplicationError):
    """The migration lock expired and was acquired by another `migrate` command.

    Nothing was written. The other command may have applied the same migrations, so `migrate` must
    start over with a new migration plan.
    """


class NotReplicable(ReplicationError):
    """A statement or table cannot be replicated. The message explains how to fix this."""


class LockLost(ReplicationError):
    """A named lock expired and may be held by another process. The transaction is rolled back."""


class LockNotAcquired(ReplicationError):
    """The timeout expired while another process was still holding the named lock."""


class ChangesLost(ReplicationError):
    """The changes requested from `watch()` were never recorded or are no longer retained."""
