"""Named locks that one process of the whole cluster holds at a time, and `leader_only`.

A process that wants a lock inserts a `LockPlace` row, its place in the lock's queue, with a token
higher than all earlier ones. The write lock orders these inserts. The process with the lowest token
holds the lock. A thread renews the row's lease for as long as the process lives. A waiting process
polls its local database, and deletes the rows ahead of its own whose lease has expired.

As with every lease, a process may lose the lock without noticing: see `HeldLock.confirm`.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import threading
import time
from contextlib import ContextDecorator
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from asgiref.sync import iscoroutinefunction
from django.db import Error, OperationalError, connections, router, transaction

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.client.own_writes import unrecorded
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.exceptions import LockLost, LockNotAcquired
from raftdjango.models import LockPlace, NamedLock
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from types import TracebackType

    from django.db.models import QuerySet

__all__ = ["HeldLock", "leader_only", "lock"]

P = ParamSpec("P")
R = TypeVar("R")

logger = logging.getLogger("raftdjango.locks")

LEASE_S = 15.0
"""The default lease: how long other processes wait for a holder that has died."""
RENEWALS_PER_LEASE = 3
"""A lease is renewed several times before it expires, so that one slow renewal does no harm."""
POLL_S = 0.05


class HeldLock:
    """One process' place in the queue of a lock. `with lock(...)` returns it once it is first."""

    def __init__(self, name: str, *, using: str, lease_s: float) -> None:
        self.name = name
        self.using = using
        self.lease_s = lease_s
        self.token = 0
        """The fencing token, which is larger than those of all earlier holders. A service that
        remembers the largest token it has seen can refuse a process that has lost the lock.
        """
        self.lost = False
        """Whether this process knows that it no longer holds the lock."""
        self._place_id = 0
        self._spared: dict[tuple[int, int], float] = {}
        """Until when each expired place is left alone, by its key and its last renewal."""

    # -- for the holder ------------------------------------------------------------------------

    def confirm(self) -> None:
        """Let the current transaction commit only if the lock is still held, and renew the lease.

        Raise `LockLost` if another process may hold the lock.
        """
        connection = connections[self.using]
        if not connection.in_atomic_block:
            raise transaction.TransactionManagementError(
                f"confirm() of the lock {self.name!r} was called outside of an atomic() block of "
                f"{self.using!r}. Call it in the block whose writes need the lock. It cannot "
                "protect writes to another database, such as a shard: there, store the lock's "
                "token with the data, and refuse to write with a smaller one."
            )
        self._renew()

    @unrecorded()
    def renew(self) -> None:
        """Renew the lease, or raise `LockLost` if another process may have held the lock since."""
        with transaction.atomic(using=self.using):
            self._renew()

    def _renew(self) -> None:
        if self.lost or not self._places().filter(pk=self._place_id).update(
            renewed_ms=self._now_ms_under_write_lock()
        ):
            self._raise_lost()

    def _raise_lost(self) -> None:
        self.lost = True
        raise LockLost(
            f"The lock {self.name!r} is lost: this process did not renew it for {self.lease_s:g} "
            "seconds, and another one may have it. Stop the work that needs it, or take it again."
        )

    # -- the queue -----------------------------------------------------------------------------

    @unrecorded()
    def join(self) -> None:
        """Take the last place in the queue."""

        @atomic_retry(using=self.using)
        def last_place() -> LockPlace:
            now_ms = self._now_ms_under_write_lock()
            lock, _ = NamedLock.objects.using(self.using).get_or_create(name=self.name)
            # Cluster time keeps the tokens growing even if a restore has set `last_token` back.
            lock.last_token = max(lock.last_token + 1, now_ms)
            lock.save()
            return self._places().create(
                lock=lock,
                token=lock.last_token,
                holder=_holder(),
                renewed_ms=now_ms,
                lease_ms=int(1000 * self.lease_s),
            )

        asked_at = time.monotonic()
        place = last_place()
        self._place_id, self.token = place.pk, place.token
        self._spare(self._places().filter(token__lt=self.token), asked_at)

    @unrecorded()
    def is_first(self) -> bool:
        """Delete expired places in the queue, and return whether this process holds the lock."""
        queue = list(self._places().filter(token__lte=self.token).order_by("token"))
        if not queue or queue[-1].pk != self._place_id:
            self._raise_lost()
        return all(self._remove_if_expired(place) for place in queue[:-1])

    def is_taken(self) -> bool:
        """Return whether the local database shows a place in the queue whose lease is running."""
        now_ms = self._now_ms()
        return any(_is_alive(place, now_ms) for place in self._places())

    @unrecorded()
    def leave(self) -> None:
        """Leave the queue, which releases the lock if this process holds it."""
        self.lost = True
        self._places().filter(pk=self._place_id).delete()

    def _remove_if_expired(self, place: LockPlace) -> bool:
        """Delete another process's place if its lease has expired. Return whether it was."""
        if _is_alive(place, self._now_ms()) or self._is_spared(place):
            return False
        asked_at = time.monotonic()
        with transaction.atomic(using=self.using):
            self._now_ms_under_write_lock()
            self._spare([place], asked_at)
            if self._is_spared(place):
                return False
            # If the place was renewed meanwhile, this deletes nothing.
            deleted, _ = self._places().filter(pk=place.pk, renewed_ms=place.renewed_ms).delete()
        return deleted > 0

    def _spare(self, places: Iterable[LockPlace], asked_at: float) -> None:
        """After a long wait for the write lock, give others' renewals as long, up to a lease.

        They have waited too, and a slower machine may still be applying the migration that was in
        the way. A place is spared once, so that a dead holder's does end.
        """
        now = time.monotonic()
        waited_s = now - asked_at
        for place in places:
            lease_s = place.lease_ms / 1000
            if waited_s > lease_s / RENEWALS_PER_LEASE:
                self._spared.setdefault((place.pk, place.renewed_ms), now + min(waited_s, lease_s))

    def _is_spared(self, place: LockPlace) -> bool:
        return time.monotonic() < self._spared.get((place.pk, place.renewed_ms), 0.0)

    def _places(self) -> QuerySet[LockPlace]:
        return LockPlace.objects.using(self.using).filter(lock=self.name)

    def _now_ms_under_write_lock(self) -> int:
        """Take the write lock before reading the time, so that waiting shortens no lease."""
        replication_of(connections[self.using]).transaction.take_lock()
        return self._now_ms()

    def _now_ms(self) -> int:
        return replication_of(connections[self.using]).client.cluster_time_ms()


class lock(ContextDecorator):  # noqa: N801 - used as a function
    """Holds a named lock during a `with` block or a decorated function. Others queue for it.

    `timeout` is the number of seconds to wait before raising `LockNotAcquired`: 0 does not wait,
    and None waits for ever. `lease` is the number of seconds after which others may take the lock
    if this process dies or stalls.
    """

    def __init__(
        self,
        name: str,
        *,
        timeout: float | None = None,
        lease: float = LEASE_S,
        using: str | None = None,
    ) -> None:
        self.name = name
        self.timeout = timeout
        self.lease = lease
        self.using = using
        self._held: HeldLock | None = None
        self._renewer: _LeaseRenewer | None = None

    def _recreate_cm(self) -> lock:
        """Return a new instance for each call of a decorated function, since calls may overlap."""
        return lock(self.name, timeout=self.timeout, lease=self.lease, using=self.using)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:  # type: ignore[override]
        """Decorate a function so that each call holds the lock."""
        if (
            iscoroutinefunction(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise TypeError(
                f"lock({self.name!r}) cannot decorate "
                f"{getattr(function, '__qualname__', function)}: its body would run after the "
                "lock is given back. Decorate a function that is neither async nor a generator."
            )
        return super().__call__(function)

    def __enter__(self) -> HeldLock:
        """Wait for the lock."""
        if self._held is not None:
            raise RuntimeError(
                f"This lock({self.name!r}) is in use already; make one for each block."
            )
        held = HeldLock(self.name, using=database_of_locks(self.using), lease_s=self.lease)
        _refuse_inside_transaction(held)
        self._join(held)
        renewer = _LeaseRenewer(held)
        try:
            self._wait(held)
        except BaseException:
            renewer.stop_and_release()
            raise
        self._held, self._renewer = held, renewer
        return held

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release the lock."""
        renewer, self._renewer, self._held = self._renewer, None, None
        assert renewer is not None
        renewer.stop_and_release()

    def _join(self, held: HeldLock) -> None:
        try:
            if self.timeout == 0 and held.is_taken():
                raise self._not_acquired()
            held.join()
        except OperationalError as error:
            if not str(error).startswith("no such table"):
                raise
            advice = "Leave out using=...: one lock serves all databases and shards."
            if router.allow_migrate_model(held.using, LockPlace):
                advice = f"Run: manage.py migrate raftdjango --database {held.using}"
            raise OperationalError(
                f"lock({self.name!r}) needs the tables of named locks, and the database "
                f"{held.using!r} has none. {advice}"
            ) from error

    def _wait(self, held: HeldLock) -> None:
        deadline = None if self.timeout is None else time.monotonic() + self.timeout
        while not held.is_first():
            if deadline is not None and time.monotonic() >= deadline:
                raise self._not_acquired()
            time.sleep(POLL_S)

    def _not_acquired(self) -> LockNotAcquired:
        return LockNotAcquired(
            f"Another process has the lock {self.name!r}, and had it for all of the "
            f"{self.timeout:g} seconds that this one was to wait."
        )


class _LeaseRenewer:
    """A thread that renews the lease of a place in the queue."""

    def __init__(self, held: HeldLock) -> None:
        self._held = held
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        # While this thread's transaction is open, another thread could not write the renewal.
        if not connections[held.using].in_atomic_block:
            self._thread = threading.Thread(target=self._run, name="raftdjango-lock", daemon=True)
            self._thread.start()

    def stop_and_release(self) -> None:
        """Stop renewing, and leave the queue. If that fails, the lease expires by itself."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join()
        try:
            self._held.leave()
        except Error as error:
            logger.warning(
                "The lock %r could not be given back, and stays taken for up to %g seconds: %s",
                self._held.name,
                self._held.lease_s,
                error,
            )

    def _run(self) -> None:
        held = self._held
        try:
            began = time.monotonic()
            while not self._stopped.wait(
                began + held.lease_s / RENEWALS_PER_LEASE - time.monotonic()
            ):
                began = time.monotonic()
                try:
                    held.renew()
                except LockLost as error:
                    logger.error("%s", error)
                    return
                except Error as error:
                    logger.warning("The lock %r could not be renewed: %s", held.name, error)
        finally:
            connections[held.using].close()


def leader_only(function: Callable[P, R]) -> Callable[P, R | None]:
    """Run the decorated function only on the leader's machine. Elsewhere the call returns None.

    This suits jobs that cron starts on every machine at the same time. If the leader changes at
    that moment, the job runs on two machines or on none; where that matters, use `manage.py
    raftonce` or the Celery scheduler.
    """

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
        return function(*args, **kwargs) if leads() else None

    return run


def leads(using: str | None = None) -> bool:
    """Return whether this machine's node is the leader, as a majority has just confirmed."""
    client = replication_of(connections[database_of_locks(using)]).client
    timeout_s = get_settings().commit_timeout_s
    before = client.status(timeout_s=timeout_s)
    # A replica may have the name of a member that is not in its `NODES`.
    if before["leader"] != before["node"] or before.get("role") == "replica":
        return False
    client.refresh(timeout_s=timeout_s)
    after = client.status(timeout_s=timeout_s)
    return after["leader"] == after["node"] and after["term"] == before["term"]


def database_of_locks(using: str | None = None) -> str:
    """Return the alias of the database that stores the locks, which has to be replicated."""
    alias = using or router.db_for_write(LockPlace)
    if alias not in replicated_aliases():
        raise ValueError(
            f"Locks need a replicated database, and {alias!r} is none. Name one with using=..., "
            "or add 'raftdjango.routers.ReplicatedRouter' to DATABASE_ROUTERS."
        )
    return alias


def _is_alive(place: LockPlace, now_ms: int) -> bool:
    # A renewal far in the future came with the backup of another cluster, whose time this cluster
    # may never reach. It counts as expired.
    return abs(now_ms - place.renewed_ms) <= place.lease_ms


def _holder() -> str:
    return f"{get_settings().node_id} (process {os.getpid()})"


def _refuse_inside_transaction(held: HeldLock) -> None:
    # Like Django's `atomic(durable=True)`, ignore the blocks that Django's `TestCase` opens.
    blocks = connections[held.using].atomic_blocks
    if any(not getattr(block, "_from_testcase", False) for block in blocks):
        raise transaction.TransactionManagementError(
            f"lock({held.name!r}) was entered inside an atomic() block of {held.using!r}, and "
            "others would see it only after the block. Take the lock first and begin the block "
            "inside of it."
        )
