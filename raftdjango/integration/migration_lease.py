"""The migration lock, which allows only one `migrate` command to run at a time.

The lock is a lease stored in the replicated database. It is acquired and renewed through the log.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import contextmanager
from copy import copy
from typing import TYPE_CHECKING

from django.core.management.base import CommandError
from django.db import connections

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.apply_errors import MIGRATION_LOCK_LOST, raise_apply_error
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.conf import get_settings
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    MigrationLockLost,
    ReplicationError,
)
from raftdjango.formats.entries import FORMAT_VERSION, MigrationLock
from raftdjango.models import Lock

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.formats.wire.status import LongEntryStatus

logger = logging.getLogger("raftdjango.migrations")

LEASE_MS = 30 * 1000
"""The lock expires this long after its last renewal, so that a crashed holder cannot keep it."""
RENEW_INTERVAL_S = 10.0
RESULT_TIMEOUT_S = 5.0
"""Maximum time that a lock request waits for its apply result.

A migration can occupy the applier for minutes, during which no results are produced. Renewals must
still be appended to the log in the meantime, because the log order determines who holds the lock.
"""
POLL_INTERVAL_S = 0.5
HOLDER_NONCE_BYTES = 16
"""Length of the random prefix of a holder's id. The rest of the id is the process's name."""
NO_HOLDER = b""
RELEASE_FAILED_MESSAGE = (
    "The migrations are complete, but the migration lock could not be released, so another machine "
    "may not show their changes yet. Run migrate again when the cluster is available. The error "
    "was: {error}"
)

_held_locks: dict[bytes, MigrationLease] = {}
"""The locks held by this process, keyed by fencing token."""


class MigrationLease:
    """One `migrate` command's lease on the migration lock.

    Safety does not depend on the expiry time, because a paused process cannot notice that its lease
    has expired. Instead, each write-set from the migrating connection carries the holder's id as a
    fencing token (`fence`). The appliers reject the write-set if another command has acquired the
    lock in the meantime.
    """

    def __init__(self, replication: Replication) -> None:
        self.replication = replication
        self._pid = os.getpid()
        name = f"{get_settings().node_id} (process {self._pid})"
        self.holder = os.urandom(HOLDER_NONCE_BYTES) + name.encode()
        self.is_lost = False
        """Whether another command has taken over the lock. A lost lease cannot be renewed."""

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the process that owns the lease."""
        return os.getpid() != self._pid

    def acquire(self, *, renew: bool = False, wait_while_applying: bool = False) -> bool:
        """Acquire or renew the lock. Return False if another command holds it or took it over."""
        until_ms = self.replication.client.cluster_time_ms() + LEASE_MS
        return self._propose(
            MigrationLock(self.holder, until_ms, renew=renew),
            wait_while_applying=wait_while_applying,
        )

    def renew(self, *, wait_while_applying: bool = True) -> None:
        """Extend the lease, or raise `MigrationLockLost`."""
        if not self.is_lost:
            self.is_lost = not self.acquire(renew=True, wait_while_applying=wait_while_applying)
        if self.is_lost:
            raise MigrationLockLost(MIGRATION_LOCK_LOST)

    def release(self, *, wait_while_applying: bool = False) -> None:
        """Release the lock, unless it belongs to the parent process."""
        if not self.is_inherited:
            body = MigrationLock(self.holder, 0, release=True)
            self._propose(body, wait_while_applying=wait_while_applying)

    def _propose(self, body: MigrationLock, *, wait_while_applying: bool) -> bool:
        outcome = self.replication.proposer.propose(
            body, timeout_s=None if wait_while_applying else RESULT_TIMEOUT_S
        )
        raise_apply_error(outcome)
        return outcome.apply_result.granted


@contextmanager
def migration_lock(
    replication: Replication, *, on_wait: Callable[[str], None], must_release: bool = False
) -> Iterator[MigrationLease]:
    """Acquire the lock, wait until the previous holder's writes are visible locally, and yield.

    While waiting for the lock, call `on_wait` with the name of each process that holds it. The lock
    is reentrant, because an app's `migrate` command may call `migrate` on the same connection.

    Reads on other machines may skip the holder's writes until the release has been committed. With
    `must_release`, a successful block therefore raises an error if the release fails.
    """
    outer_lock = _held_locks.get(replication.proposer.fence)
    if outer_lock is not None:
        yield outer_lock
        return
    lock = MigrationLease(replication)
    _wait_for_lock(lock, on_wait)
    has_succeeded = False
    try:
        replication.refresh()
        replication.proposer.wait_for_format_version(FORMAT_VERSION)
        replication.proposer.fence = lock.holder
        _held_locks[lock.holder] = lock
        with _renew_in_background(lock):
            yield lock
        has_succeeded = True
    finally:
        replication.proposer.fence = b""
        _held_locks.pop(lock.holder, None)
        is_required = must_release and has_succeeded
        try:
            lock.release(wait_while_applying=is_required)
        except ReplicationError as error:
            if is_required:
                raise CommandError(RELEASE_FAILED_MESSAGE.format(error=error)) from error
            # The migrations remain applied. The next command just waits for the lease to expire.
            logger.warning(
                "Could not release the migration lock, so the next migrate command may have to "
                "wait up to 30 seconds: %s",
                error,
            )


def _wait_for_lock(lock: MigrationLease, on_wait: Callable[[str], None]) -> None:
    """Block until the lock has been acquired."""
    # A request that timed out may still have been granted, so treat the lock as available if this
    # command is already its holder.
    available = {NO_HOLDER, lock.holder}
    holder = NO_HOLDER
    reported_holder = NO_HOLDER
    while not _try_acquire(lock, wait_while_applying=holder == lock.holder):
        holder = current_holder(lock.replication)
        while True:
            if holder != reported_holder and holder not in available:
                reported_holder = holder
                on_wait(holder[HOLDER_NONCE_BYTES:].decode(errors="replace") or "Another process")
            time.sleep(POLL_INTERVAL_S)
            holder = current_holder(lock.replication)
            if holder in available:
                break


def _try_acquire(lock: MigrationLease, *, wait_while_applying: bool) -> bool:
    try:
        return lock.acquire(wait_while_applying=wait_while_applying)
    except CommitUncertain:
        return False  # A migration is blocking the applier. It is safe to repeat the request.
    except ClusterUnavailable:
        if long_entry(lock.replication) is None:
            raise
        return False  # A restarted raftnode rejects writes until it has applied the migration.


def long_entry(replication: Replication) -> LongEntryStatus | None:
    """Return the status of the long-running entry that this machine is applying, if any."""
    try:
        return replication.client.status(timeout_s=POLL_INTERVAL_S).get("long_entry")
    except ClusterUnavailable:
        return None


@untraced()
@unchecked()
def current_holder(replication: Replication) -> bytes:
    """Return the id of the lock's holder, or `NO_HOLDER` if the lock appears to be free.

    This reads the local database so that waiting commands do not fill the log with lock requests.
    """
    lock = Lock.objects.using(replication.django.alias).filter(pk="migration").first()
    if lock is None or lock.until_ms < replication.client.cluster_time_ms():
        return NO_HOLDER
    return bytes(lock.holder)


@contextmanager
def _renew_in_background(lock: MigrationLease) -> Iterator[None]:
    """Renew the lock from another thread, because a single migration may outlast the lease."""
    if not lock.replication.transaction.needs_locks:
        yield  # A second connection would not be able to renew the lock.
        return
    stopped = threading.Event()
    alias = lock.replication.django.alias

    def renew_periodically() -> None:
        # Django connections cannot be shared between threads, so use a copy of the lease that is
        # bound to this thread's connection.
        thread_lock = copy(lock)
        thread_lock.replication = replication_of(connections[alias])
        try:
            while not (lock.is_lost or stopped.wait(RENEW_INTERVAL_S)):
                try:
                    thread_lock.renew(wait_while_applying=False)
                except MigrationLockLost as error:
                    lock.is_lost = True
                    logger.error("%s", error)
                except CommitUncertain:
                    pass  # This machine will apply the renewal after the migration has finished.
                except ReplicationError as error:
                    logger.warning("Could not renew the migration lock: %s", error)
        finally:
            connections[alias].close()

    thread = threading.Thread(
        target=renew_periodically, name="raftdjango-migration-lock", daemon=True
    )
    thread.start()
    try:
        yield
    finally:
        if not lock.is_inherited:
            stopped.set()
            thread.join()
