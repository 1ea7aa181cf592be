"""Splits a request for many row locks into batches, and explains why a request has failed."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.apply_errors import RETRY_ADVICE
from raftdjango.exceptions import (
    ClusterUnavailable,
    ReplicationError,
    TransactionConflict,
    TransactionTooLarge,
    lock_contention,
)
from raftdjango.formats.entries import WaitPolicy
from raftdjango.formats.entries.locked_rows import encode_locked_rows
from raftdjango.formats.sql.row_names import row_name
from raftdjango.formats.wire.lock_limits import (
    LOCK_BYTES_MAX,
    LOCKED_ROWS_MAX,
    LOCKED_ROWS_TOTAL_MAX,
)
from raftdjango.utils.wording import sentence

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.entries import LockedRow
    from raftdjango.formats.wire.application_pb2 import LockState

ROWS_PER_TRANSACTION_MAX = LOCKED_ROWS_TOTAL_MAX // 4
"""Maximum number of rows that a transaction locks, so that it cannot fill the leader's table."""


class RowPurpose(Enum):
    """The reason for a request for row locks, which determines what happens if it fails."""

    SELECT = "select"
    """The application relies on the locks, so a deadlock, a timeout or an outage is an error."""
    WRITE = "write"
    """A timeout is an error, but a deadlock is not.

    The writer may be finishing a payment, whereas the other transaction is still waiting for a row.
    The write therefore proceeds, and the other transaction conflicts.
    """
    OPTIONAL = "optional"
    """The wait only makes a conflict less likely."""


def batches(rows: list[LockedRow]) -> Iterator[tuple[list[LockedRow], bytes]]:
    """Yield batches of rows that each fit into one request, together with their encoding."""
    for start in range(0, len(rows), LOCKED_ROWS_MAX):
        batch = rows[start : start + LOCKED_ROWS_MAX]
        encoded = encode_locked_rows(batch)
        if len(encoded) <= LOCK_BYTES_MAX or len(batch) == 1:
            yield batch, encoded
        else:
            yield from batches(batch[: len(batch) // 2])
            yield from batches(batch[len(batch) // 2 :])


def too_many_rows(row: LockedRow) -> TransactionTooLarge:
    """Return the error for rows that neither row locks nor the write lock can protect."""
    return TransactionTooLarge(
        f"Nothing was written: The transaction could not lock all of its rows of "
        f"{row_name(row.table, ())}, because it needs more than {ROWS_PER_TRANSACTION_MAX:,} row "
        "locks. Split the work into smaller transactions."
    )


def kept_locked(waited_s: float) -> ClusterUnavailable:
    """Return the error for a commit that has found locked rows in each of its attempts."""
    return lock_contention(
        "Nothing was written: Other transactions kept locking rows that this transaction changes, "
        f"for {waited_s:.0f} s. Try again later, or change fewer rows in each transaction."
    )


def failure(
    rows: list[LockedRow],
    wait_policy: WaitPolicy,
    state: LockState,
    waited_s: float,
    purpose: RowPurpose,
) -> ReplicationError:
    """Return the error for rows that a transaction needs, but that the leader has not granted."""
    table, key = rows[0]
    name = row_name(table, key) if len(rows) == 1 else f"rows of {row_name(table, ())}"
    unavailable = lock_contention if state.waiting or state.denied else ClusterUnavailable
    if wait_policy is not WaitPolicy.WAIT:
        reason = "Too many rows are locked." if state.denied else sentence(state.reason)
        return unavailable(
            f"Nothing was written: The transaction could not lock {name}. {reason} Try again later."
        )
    if state.denied:
        return TransactionConflict(
            f"select_for_update() could not lock {name}, because waiting would cause a deadlock. "
            f"{RETRY_ADVICE} To avoid deadlocks, lock rows in the same order in every transaction, "
            "and use the databases in the order of DATABASES.",
            table=table,
            key=key if len(rows) == 1 else (),
        )
    subject = "select_for_update()" if purpose is RowPurpose.SELECT else "A write"
    alternative = ", or use skip_locked or nowait" if purpose is RowPurpose.SELECT else ""
    return unavailable(
        f"Nothing was written: {subject} could not lock {name} within {waited_s:.0f} s. "
        f"{sentence(state.reason)} Try again later{alternative}. To wait longer, increase the "
        "database's OPTIONS['timeout'] beyond that time."
    )
