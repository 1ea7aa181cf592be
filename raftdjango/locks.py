"""`lock("name")`: one process of the whole cluster at a time.  `leader_only`: on one machine of all.

A process that wants a lock inserts a row, its place in the queue, with a token one higher than the last.
The process with the lowest token has the lock.  The write lock decides which comes
first.  A thread renews the row while its process lives.  A process that waits polls the local database, and
deletes rows before its own that were not renewed in time.

A process may lose a lock without noticing, as with every lease: see `HeldLock.confirm`.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import threading
import time
from contextlib import ContextDecorator
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from asgiref.sync import iscoroutinefunction
from django.db import Error, connections, router, transaction

from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.exceptions import LockLost, LockNotAcquired
from raftdjango.models import LockPlace, NamedLock
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from django.db.models import QuerySet

P = ParamSpec("P")
R = TypeVar("R")

logger = logging.getLogger("raftdjango.locks")

LEASE_S = 15.0
"""How long others wait for a process that died."""
RENEWALS = 3
"""Within a lease: a slow one does no harm."""
POLL_S = 0.05


class HeldLock:
    """A place in the line for a lock, and soon the lock itself."""

    def __init__(self, name: str, *, using: str, lease_s: float) -> None:
        self.name = name
        self.using = using
        self.lease_s = lease_s
        self.token = 0
        """Larger than those of all earlier holders: a service that keeps the largest it has seen
        can refuse writes of a process that has lost the lock without noticing."""
        self.lost = False
        """Whether it is known that others may have the lock."""
        self._place = 0
        self._let_pass: set[tuple[int, int]] = set()

    # -- what the holder may use ---------------------------------------------------------------

    def confirm(self) -> None:
        """Have the present `atomic()` block commit only if the lock is still held; else raise `LockLost`.

        This renews the lease, too.
        """
        connection = connections[self.using]
        if not connection.in_atomic_block:
            raise transaction.TransactionManagementError(
                f"confirm() of the lock {self.name!r} was called outside of an atomic() block of "
                f"{self.using!r}. Call it in the block whose writes need the lock."
            )
        self._renew()

    def renew(self) -> None:
        """Keep the lock for another lease; raises `LockLost` if another process may have had it since."""
        with transaction.atomic(using=self.using):
            self._renew()

    def _renew(self) -> None:
        if self.lost or not self._places().filter(pk=self._place).update(
            renewed_ms=self._locked_now_ms()
        ):
            self._lose()

    def _lose(self) -> None:
        self.lost = True
        raise LockLost(
            f"The lock {self.name!r} is lost: this process did not renew it for {self.lease_s:g} "
            "seconds, and another one may have it. Stop the work that needs it, or take it again."
        )

    # -- the line ------------------------------------------------------------------------------

    def join(self) -> None:
        """Take the last place in the line."""

        @atomic_retry(using=self.using)
        def last_place() -> LockPlace:
            now_ms = self._locked_now_ms()
            lock, _ = NamedLock.objects.using(self.using).get_or_create(name=self.name)
            # Past the last one, also if a restored backup has set that back.
            lock.last_token = max(lock.last_token + 1, now_ms)
            lock.save()
            return self._places().create(
                lock=lock,
                token=lock.last_token,
                holder=_holder(),
                renewed_ms=now_ms,
                lease_ms=int(1000 * self.lease_s),
            )

        place = last_place()
        self._place, self.token = place.pk, place.token

    def is_first(self) -> bool:
        """Whether the lock is this process'; removes places before its own whose time is over."""
        line = list(self._places().filter(token__lte=self.token).order_by("token"))
        if not line or line[-1].pk != self._place:
            self._lose()
        return all(self._removed(place) for place in line[:-1])

    def is_taken(self) -> bool:
        """Whether another process has the lock, as far as this machine knows."""
        now_ms = self._now_ms()
        return any(_is_alive(place, now_ms) for place in self._places())

    def leave(self) -> None:
        """Give the lock back, or the place."""
        self.lost = True
        self._places().filter(pk=self._place).delete()

    def _removed(self, place: LockPlace) -> bool:
        if _is_alive(place, self._now_ms()):
            return False
        asked_at = time.monotonic()
        with transaction.atomic(using=self.using):
            self._locked_now_ms()
            # After a long wait, the holder's renewal may be behind this transaction in the queue: let it pass once.
            has_waited = 1000 * (time.monotonic() - asked_at) > place.lease_ms / RENEWALS
            if has_waited and (place.pk, place.renewed_ms) not in self._let_pass:
                self._let_pass.add((place.pk, place.renewed_ms))
                return False
            # If it was renewed meanwhile, this deletes nothing.
            deleted, _ = self._places().filter(pk=place.pk, renewed_ms=place.renewed_ms).delete()
        return deleted > 0

    def _places(self) -> QuerySet[LockPlace]:
        return LockPlace.objects.using(self.using).filter(lock=self.name)

    def _locked_now_ms(self) -> int:
        """Take the write lock, then read the time: waiting in the queue must not shorten a lease."""
        connection: Any = connections[self.using]
        connection.replication.transaction.take_lock()
        return self._now_ms()

    def _now_ms(self) -> int:
        connection: Any = connections[self.using]
        return int(connection.replication.client.cluster_time_ms())


class lock(ContextDecorator):  # noqa: N801 - used as a function
    """Have a lock while the block, or the decorated function, runs; others wait in line for it.

    `timeout`: how many seconds to wait for it at most, then raise `LockNotAcquired`; 0 does not wait, None
    waits for ever.  `lease`: after how many seconds others may go on if this process dies or stalls.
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
        self._keeper: Keeper | None = None

    def _recreate_cm(self) -> lock:
        """One for each call of a decorated function."""
        return lock(self.name, timeout=self.timeout, lease=self.lease, using=self.using)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:  # type: ignore[override]
        """Have `function` run with the lock."""
        if (
            iscoroutinefunction(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            raise TypeError(
                f"lock({self.name!r}) cannot decorate {getattr(function, '__qualname__', function)}: its "
                "body would run after the lock is given back. Decorate a function that is neither async "
                "nor a generator."
            )
        return super().__call__(function)

    def __enter__(self) -> HeldLock:
        """Wait for the lock."""
        if self._held is not None:
            raise RuntimeError(
                f"This lock({self.name!r}) is in use already; make one for each block."
            )
        held = HeldLock(self.name, using=database_of_locks(self.using), lease_s=self.lease)
        _refuse_nested(held)
        if self.timeout == 0 and held.is_taken():
            raise self._not_acquired()
        held.join()
        keeper = Keeper(held)
        try:
            self._wait(held)
        except BaseException:
            keeper.end()
            raise
        self._held, self._keeper = held, keeper
        return held

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Give it back."""
        keeper, self._keeper, self._held = self._keeper, None, None
        assert keeper is not None
        keeper.end()

    def _wait(self, held: HeldLock) -> None:
        deadline = None if self.timeout is None else time.monotonic() + self.timeout
        while not held.is_first():
            if deadline is not None and time.monotonic() >= deadline:
                raise self._not_acquired()
            time.sleep(POLL_S)

    def _not_acquired(self) -> LockNotAcquired:
        return LockNotAcquired(
            f"Another process has the lock {self.name!r}, and had it for all of the {self.timeout:g} "
            "seconds that this one was to wait."
        )


class Keeper:
    """Renews a place in the line from another thread, until `end`."""

    def __init__(self, held: HeldLock) -> None:
        self._held = held
        self._ended = threading.Event()
        self._thread: threading.Thread | None = None
        connection: Any = connections[held.using]
        if (
            not connection.in_atomic_block
        ):  # Inside a test's transaction no other thread could write.
            self._thread = threading.Thread(target=self._keep, name="raftdjango-lock", daemon=True)
            self._thread.start()

    def end(self) -> None:
        """Renew it no more, and give it back."""
        self._ended.set()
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

    def _keep(self) -> None:
        held = self._held
        try:
            began = time.monotonic()
            while not self._ended.wait(began + held.lease_s / RENEWALS - time.monotonic()):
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
    """Run the function only on the machine that leads the cluster; elsewhere it does nothing, and gives None.

    For jobs that every machine's cron starts at the same time.  If the leader changes at that very moment, the
    job runs on two machines or on none: take a lock, or use the scheduler, where that matters.
    """

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
        return function(*args, **kwargs) if leads() else None

    return run


def leads(using: str | None = None) -> bool:
    """Whether this machine's node leads the cluster, as a majority has just confirmed."""
    connection: Any = connections[database_of_locks(using)]
    client, timeout_s = connection.replication.client, get_settings().commit_timeout_s
    before = client.status(timeout_s=timeout_s)
    if before["leader"] != before["node"]:
        return False
    client.refresh(timeout_s=timeout_s)
    after = client.status(timeout_s=timeout_s)
    return bool(after["leader"] == after["node"] and after["term"] == before["term"])


def database_of_locks(using: str | None = None) -> str:
    """The replicated database that keeps the locks."""
    alias = using or router.db_for_write(LockPlace)
    if alias not in replicated_aliases():
        raise ValueError(
            f"Locks need a replicated database, and {alias!r} is none. Name one with using=..., or add "
            "'raftdjango.routers.ReplicatedRouter' to DATABASE_ROUTERS."
        )
    return alias


def _is_alive(place: LockPlace, now_ms: int) -> bool:
    # One from the future came with the backup of another cluster, whose time this one may never reach.
    return abs(now_ms - place.renewed_ms) <= place.lease_ms


def _holder() -> str:
    return f"{get_settings().node_id} (process {os.getpid()})"


def _refuse_nested(held: HeldLock) -> None:
    # Blocks that stand for "no block" in Django's own TestCase do not count.
    blocks = connections[held.using].atomic_blocks
    if any(not getattr(block, "_from_testcase", False) for block in blocks):
        raise transaction.TransactionManagementError(
            f"lock({held.name!r}) was entered inside an atomic() block of {held.using!r}, and others would "
            "see it only after the block. Take the lock first and begin the block inside of it."
        )
