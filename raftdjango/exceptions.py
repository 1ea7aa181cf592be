"""The errors of replicated reads and writes. All are subclasses of `django.db.OperationalError`.

A violated constraint raises `django.db.IntegrityError`, as in any Django project.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db import IntegrityError, OperationalError, connections

from raftdjango.sql.row_names import model_label
from raftdjango.wire.commit_token import CommitToken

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
    "NotReplicable",
    "ReplicationError",
    "TransactionConflict",
    "TransactionTooLarge",
]


class ReplicationError(OperationalError):
    """The base class of all errors that raftdjango raises for a read or a write."""


class TransactionConflict(ReplicationError):
    """Another transaction changed what this one had read. Nothing was written; run it again."""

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
        """The changed row's primary key as it is stored, with one value for each column."""
        self.log_index = log_index
        """A database that has applied this index shows the other transaction's change."""
        self.stale_read = stale_read
        """Whether a replay has found that an answer had changed."""

    @property
    def model(self) -> str | None:
        """The changed row's model as `app_label.Model`, or None if that is unknown."""
        return model_label(self.table)


class ConstraintConflict(TransactionConflict, IntegrityError):
    """A constraint held in the local transaction, but another transaction's write now violates it.

    This is also an `IntegrityError`, so `get_or_create()` handles it. `atomic_retry` retries it.
    """


class ClusterUnavailable(ReplicationError):
    """No majority answered, or the write lock was not granted, in time. Nothing was written."""

    _reason: tuple[str, bool] | None = None
    """See `failure_reason` in `client/interface.py`."""


class CommitUncertain(ReplicationError):
    """The deadline passed after the write had left this machine. It may or may not be applied."""

    def __init__(
        self,
        message: str,
        token: str = "",
        *,
        resolver: Callable[[float], bool | None] | None = None,
    ) -> None:
        # Pickle and others copy an exception by its arguments, so the token has to be one.
        super().__init__(message, token)
        self.token = token
        """A text that names the write, for `raftdjango.transaction.resolve()` in another process.
        """
        self._resolver = resolver

    def __str__(self) -> str:
        return str(self.args[0])

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the error without its resolver, which belongs to this process's connection."""
        return type(self), self.args, {**vars(self), "_resolver": None}

    def resolve(self, timeout_s: float = 30.0) -> bool | None:
        """Return True if the write was applied, False if it never will be, or None if unknown."""
        if self._resolver is not None:
            return self._resolver(timeout_s)
        if not self.token:
            return None
        return resolve_token(self.token, timeout_s)


def resolve_token(token: str, timeout_s: float) -> bool | None:
    """Ask this machine's raftnode what became of the write that a `CommitUncertain` names."""
    uncertain = CommitToken.parse(token)
    replication = getattr(connections[uncertain.alias], "replication", None)
    if replication is None:
        raise ValueError(
            f"The token names the database {uncertain.alias!r}, which is not replicated here."
        )
    made: bool | None = replication.client.resolve(uncertain, timeout_s=timeout_s)
    return made


class TransactionTooLarge(ReplicationError):
    """The transaction's entry exceeds `TRANSACTION_BYTES_MAX`. Nothing was written."""


class MigrationLockLost(ReplicationError):
    """This command's migration lock ran out, and another `migrate` has taken it.

    The transaction wrote nothing. The other command may have applied the same migrations, so
    `migrate` has to start again and make a new plan.
    """


class NotReplicable(ReplicationError):
    """A statement or table cannot be replicated. The message names it, and says what to do."""


class LockLost(ReplicationError):
    """A named lock ran out, and another process may have it. The transaction is rolled back."""


class LockNotAcquired(ReplicationError):
    """Another process still had the named lock when the timeout ended."""


class ChangesLost(ReplicationError):
    """`watch()` was to yield changes that were never recorded, or are no longer kept."""
