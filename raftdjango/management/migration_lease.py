"""The migration lock, which lets one of several `migrate` commands work while the others wait.

The lock is a lease in the replicated database, taken and renewed through the log.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import contextmanager
from copy import copy
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3.apply_errors import MIGRATION_LOCK_LOST, raise_apply_error
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import get_settings
from raftdjango.entries import FORMAT_VERSION, MigrationLock
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    MigrationLockLost,
    ReplicationError,
)
from raftdjango.models import Lock

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.wire.status import LongEntryStatus

logger = logging.getLogger("raftdjango.migrations")

LEASE_MS = 30 * 1000
"""The lock ends so long after the last renewal, in case its holder has died."""
RENEW_S = 10.0
ANSWER_S = 5.0
"""How long a request for the lock waits for its verdict.

A migration keeps the applier from giving any, for minutes. Renewals must reach the log meanwhile,
where their order decides.
"""
POLL_S = 0.5
SECRET_BYTES = 16

_held: dict[bytes, MigrationLease] = {}
"""The locks that this process holds, by their fence."""


class MigrationLease:
    """One `migrate` command's claim to the migration lock.

    Safety does not rest on the lease's time, which a stopped process cannot watch. Each write-set
    of the migrating connection names the holder (its `fence`), and the appliers reject it if
    another command has had the lock since.
    """

    def __init__(self, replication: Replication) -> None:
        self.replication = replication
        name = f"{get_settings().node_id} (process {os.getpid()})"
        self.holder = os.urandom(SECRET_BYTES) + name.encode()
        self.lost = False
        """Whether another command has had the lock since this one took it. That is final."""

    def take(self, *, renew: bool = False, wait_while_applying: bool = False) -> bool:
        """Take or renew the lock. Return False if another command has it, or had it meanwhile."""
        until_ms = self.replication.client.cluster_time_ms() + LEASE_MS
        return self._propose(
            MigrationLock(self.holder, until_ms, renew=renew),
            wait_while_applying=wait_while_applying,
        )

    def renew(self, *, wait_while_applying: bool = True) -> None:
        """Extend the lease, or raise `MigrationLockLost`."""
        self.lost = self.lost or not self.take(renew=True, wait_while_applying=wait_while_applying)
        if self.lost:
            raise MigrationLockLost(MIGRATION_LOCK_LOST)

    def release(self) -> None:
        """Give the lock back."""
        self._propose(MigrationLock(self.holder, 0, release=True), wait_while_applying=False)

    def _propose(self, body: MigrationLock, *, wait_while_applying: bool) -> bool:
        outcome = self.replication.proposer.propose(
            body, timeout_s=None if wait_while_applying else ANSWER_S
        )
        raise_apply_error(outcome)
        return outcome.apply_result.granted


@contextmanager
def migration_lock(
    replication: Replication, *, on_wait: Callable[[str], None]
) -> Iterator[MigrationLease]:
    """Hold the lock, once this machine shows everything that the last holder has written.

    While waiting, call `on_wait` with the name of each holder that comes first. The lock is reentrant,
    because an app's `migrate` may call another `migrate` on the same connection.
    """
    if (outer := _held.get(replication.proposer.fence)) is not None:
        yield outer
        return
    lock = MigrationLease(replication)
    free = {b"", lock.holder}  # A request whose verdict came too late may have got the lock.
    told = holder = b""
    while not _take(lock, wait_while_applying=holder == lock.holder):
        holder = present_holder(replication)
        while True:
            if holder not in {told, *free}:
                told = holder
                on_wait(holder[SECRET_BYTES:].decode(errors="replace") or "Another process")
            time.sleep(POLL_S)
            if (holder := present_holder(replication)) in free:
                break
    try:
        replication.refresh()
        replication.proposer.wait_for_format_version(FORMAT_VERSION)
        replication.proposer.fence = lock.holder
        _held[lock.holder] = lock
        with _kept(lock):
            yield lock
    finally:
        replication.proposer.fence = b""
        _held.pop(lock.holder, None)
        try:
            lock.release()
        except ReplicationError as error:
            # The migrations stay applied. The next command waits until the lease runs out.
            logger.warning(
                "This migrate could not give its lock back; the next one begins within half a minute: %s",
                error,
            )


def _take(lock: MigrationLease, *, wait_while_applying: bool) -> bool:
    try:
        return lock.take(wait_while_applying=wait_while_applying)
    except CommitUncertain:
        return False  # A migration keeps the applier busy or waiting. Asking again is harmless.
    except ClusterUnavailable:
        if long_entry(lock.replication) is None:
            raise
        return False  # A restarted raftnode takes no writes until it has applied the migration.


def long_entry(replication: Replication) -> LongEntryStatus | None:
    """Return the status of the entry that this machine has long been applying, if there is one."""
    try:
        return replication.client.status(timeout_s=POLL_S).get("long_entry")
    except ClusterUnavailable:
        return None


def present_holder(replication: Replication) -> bytes:
    """Return the lock's holder, or b"" if the lock looks free.

    This reads the local database, so that waiting commands do not fill the log with their attempts.
    """
    lock = Lock.objects.using(replication.django.alias).filter(pk="migration").first()
    if lock is None or lock.until_ms < replication.client.cluster_time_ms():
        return b""
    return bytes(lock.holder)


@contextmanager
def _kept(lock: MigrationLease) -> Iterator[None]:
    """Renew the lock from another thread: one migration may take longer than the lease."""
    if not lock.replication.transaction.takes_locks:
        yield  # No other connection could write the renewal.
        return
    ended = threading.Event()
    alias = lock.replication.django.alias

    def keep() -> None:
        own = copy(lock)
        own.replication = replication_of(connections[alias])
        try:
            while not (lock.lost or ended.wait(RENEW_S)):
                try:
                    own.renew(wait_while_applying=False)
                except MigrationLockLost as error:
                    lock.lost = True
                    logger.error("%s", error)
                except CommitUncertain:
                    pass  # This machine applies the renewal once the migration is over.
                except ReplicationError as error:
                    logger.warning("The migration lock could not be renewed: %s", error)
        finally:
            connections[alias].close()

    keeper = threading.Thread(target=keep, name="raftdjango-migration-lock", daemon=True)
    keeper.start()
    try:
        yield
    finally:
        ended.set()
        keeper.join()
