"""Renews the row locks of this process's transactions, and reports any that are lost.

The leader releases row locks that have not been renewed for `ROW_LOCK_TIMEOUT_S`. A background
thread renews them, so they last as long as their transaction unless the whole process is paused.
If the raftnode has forgotten them, for example in a restart, the thread restores them.

A transaction cannot be interrupted when it loses its row locks, because it may be in the middle of
a job. Another worker can then begin the same job, so the loss is logged at once.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from django.db import OperationalError, connections

from raftdjango.backends.sqlite3 import row_requests
from raftdjango.backends.sqlite3.transaction_state import Phase
from raftdjango.formats.wire.application_pb2 import LockState
from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S
from raftdjango.utils.manual import see_help

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.node_client import NodeClient
    from raftdjango.backends.sqlite3.transaction_state import TransactionState
    from raftdjango.formats.entries import LockedRow

logger = logging.getLogger("raftdjango.client")

HEARTBEAT_INTERVAL_S = 0.5
"""Interval between heartbeats. Most transactions finish before their first heartbeat."""
IDLE_ROUNDS_MAX = 10
"""Number of consecutive intervals without a lease after which the thread exits."""


class RowHolder(Protocol):
    """The part of a transaction's `WriteLock` that a renewal uses."""

    state: TransactionState
    new_client: Callable[[], NodeClient]


@dataclass(slots=True, eq=False, kw_only=True)
class RowLease:
    """The row locks that one transaction has been granted."""

    token: bytes
    alias: str
    holder: RowHolder
    """A weak proxy to the `WriteLock`, so that a thread's locks are released when it exits."""
    thread_id: int
    thread: threading.Thread = field(default_factory=threading.current_thread)
    caller: str

    # Only the transaction's thread changes these attributes.
    rows: set[LockedRow] = field(default_factory=set)
    waits_for_rows: bool = False
    """Whether the thread is waiting for row locks in another database."""
    grant_count: int = 0
    """The number of granted requests. If the raftnode knows of fewer, it has lost locks."""

    # Only the background thread changes these attributes.
    is_lost: bool = False
    started_at: float = field(default_factory=time.monotonic)
    renewed_at: float = field(default_factory=time.monotonic)
    merged_grant_count: int = 0
    """The number of grants that the raftnode no longer counts, because they were restored."""

    @property
    def has_expired(self) -> bool:
        return time.monotonic() - self.renewed_at >= ROW_LOCK_TIMEOUT_S


# As in `watchdog.py`, no lock protects these collections, because a signal handler or a forked
# child could deadlock on it. The threads are keyed by database alias.
_leases: set[RowLease] = set()
_thread_by_alias: dict[str, threading.Thread] = {}


def start_renewing(lease: RowLease) -> None:
    """Renew a transaction's row locks until `stop_renewing` is called."""
    _leases.add(lease)
    thread = _thread_by_alias.get(lease.alias)
    if thread is None or not thread.is_alive():
        _start_thread(lease.alias)


def stop_renewing(lease: RowLease | None) -> None:
    """Stop renewing a transaction's row locks. Call this before they are released."""
    _leases.discard(lease)


def restore(
    client: NodeClient, token: bytes, rows: set[LockedRow], *, previous_token: bytes = b""
) -> LockState:
    """Tell the raftnode of a transaction's row locks. On failure, `row_grant_count` is 0."""
    state = LockState()
    for _, encoded in row_requests.batches(list(rows.copy())):
        state = client.restore_rows(token, encoded, previous_token=previous_token)
        if not state.row_grant_count:
            break
    return state


def leases_for_thread(thread_id: int) -> list[RowLease]:
    """Return the leases of the given thread's transactions."""
    return [lease for lease in _leases.copy() if lease.thread_id == thread_id]


def _start_thread(alias: str) -> None:
    thread = threading.Thread(target=_run, args=(alias,), name="raftdjango-row-locks", daemon=True)
    _thread_by_alias[alias] = thread
    thread.start()


def _leases_for_alias(alias: str) -> list[RowLease]:
    return [lease for lease in _leases.copy() if lease.alias == alias]


def _run(alias: str) -> None:
    # A project's tests may replace `time.sleep()`, so wait for an event that is never set.
    timer = threading.Event()
    idle_rounds = 0
    while idle_rounds < IDLE_ROUNDS_MAX:
        timer.wait(HEARTBEAT_INTERVAL_S)
        leases = _leases_for_alias(alias)
        idle_rounds = 0 if leases else idle_rounds + 1
        _renew_all(leases)
    _thread_by_alias.pop(alias, None)
    # A transaction may have locked rows just before this thread unregistered.
    if _leases_for_alias(alias):
        _start_thread(alias)


def _renew_all(leases: list[RowLease]) -> None:
    is_reachable = True
    for lease in leases:
        if not lease.thread.is_alive():  # Its connection may not be freed for a long time.
            stop_renewing(lease)
        if lease not in _leases or time.monotonic() - lease.started_at < HEARTBEAT_INTERVAL_S:
            continue
        try:
            # Waiting for an absent raftnode once for each lease would delay the reports.
            if is_reachable:
                _renew(lease, lease.holder)
        except OperationalError:
            is_reachable = False
        except ReferenceError:  # The transaction's thread has exited.
            stop_renewing(lease)
        except Exception:
            stop_renewing(lease)
            logger.exception("Failed to renew the row locks of a transaction in %s.", lease.caller)
        if lease.has_expired:
            _report_loss(lease)


def _renew(lease: RowLease, holder: RowHolder) -> None:
    """Send a heartbeat, and restore the row locks if the raftnode has forgotten them."""
    grant_count = lease.grant_count
    # Use a separate client, since the transaction's own client may be waiting for a lock.
    with closing(holder.new_client()) as client:
        known_count = client.keep_alive(
            lease.token, waits_for_rows=lease.waits_for_rows
        ).row_grant_count
        if known_count >= grant_count - lease.merged_grant_count:
            lease.renewed_at = time.monotonic()
            return
        # Restoring expired locks would conceal that another worker may have run the job.
        if lease.is_lost or lease.has_expired or holder.state.phase is not Phase.ACTIVE:
            return
        state = restore(client, lease.token, lease.rows)
    if state.denied:
        _report_loss(lease)
    elif state.row_grant_count > known_count:
        lease.merged_grant_count = grant_count - state.row_grant_count
        lease.renewed_at = time.monotonic()


def _report_loss(lease: RowLease) -> None:
    # The transaction's thread may have exited, or the limit on threads may have been reached.
    with suppress(ReferenceError, RuntimeError):
        # A commit releases the locks before the transaction's thread learns its outcome.
        if lease.is_lost or lease.holder.state.phase is not Phase.ACTIVE or lease not in _leases:
            return
        # A log handler may block, for example on the write lock. That must not delay renewals.
        threading.Thread(target=_log_loss, args=(lease,), name="raftdjango-lost-rows").start()
        lease.is_lost = True


def _log_loss(lease: RowLease) -> None:
    try:
        logger.warning(
            "A transaction in %s has lost its row locks in the database %r. Either a raftnode "
            "was stopped or unreachable for too long, or this process was paused. Another process "
            "may now lock the same rows and repeat this transaction's work, so check for repeated "
            "side effects. %s",
            lease.caller,
            lease.alias,
            see_help("limits/a-lock-can-be-lost-while-its-holder-runs"),
        )
    finally:
        connections.close_all()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leases.clear)
