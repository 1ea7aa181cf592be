"""Cluster-wide named locks, and the `leader_only` decorator.

To acquire a lock, a process inserts a `LockPlace` row, which is its slot in the lock's queue. The
write lock serializes these inserts, and each slot is given a higher token than all earlier slots.
The process whose slot has the lowest token holds the lock. A background thread renews the slot's
lease while the process holds or waits for the lock. A waiting process polls its local database and
deletes any slots ahead of its own whose leases have expired.

These queries don't wait for current data. A commit fails if its reads were stale, and a process
that has joined the queue has applied every slot ahead of its own.

As with any lease, a process can lose the lock without noticing. Every commit in the lock's block
therefore checks that the slot still exists (see `backends/sqlite3/fences.py`).
"""

from __future__ import annotations

import functools
import inspect
import logging
import math
import os
import threading
import time
from contextlib import ContextDecorator
from itertools import count
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from asgiref.sync import iscoroutinefunction
from django.db import Error, OperationalError, connections, router, transaction
from django.db.models import CharField, Exists, F, OuterRef

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.node_client.own_writes import (
    record_commit,
    record_possible_side_effect,
    unrecorded,
)
from raftdjango.backends.node_client.waits import waiting
from raftdjango.backends.node_client.work import wait_again
from raftdjango.backends.sqlite3 import fences
from raftdjango.backends.sqlite3.apply_errors import RETRY_ADVICE
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.backends.sqlite3.write_lock import holding_lease
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.exceptions import (
    ClusterUnavailable,
    LockLost,
    LockNotAcquired,
    ReplicationError,
    is_caused_by_outage,
)
from raftdjango.models import LockPlace, NamedLock, State
from raftdjango.transaction import atomic_retry
from raftdjango.transaction.yielding import resume_after_waiting, yield_before_waiting
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import TracebackType

    from django.db.models import QuerySet

__all__ = ["HeldLock", "leader_only", "lock"]

P = ParamSpec("P")
R = TypeVar("R")

logger = logging.getLogger("raftdjango.locks")

LEASE_S = 15.0
"""Default lease duration. If the lock holder dies, other processes wait up to this long."""
RENEWALS_PER_LEASE = 3
"""Number of renewals per lease period. With several renewals, one can be delayed without harm."""
GRACE_S_MAX = LEASE_S / RENEWALS_PER_LEASE
"""How long a process with an overdue renewal gets to renew, while the database accepts writes."""
GRACE_PROBES_MIN = 5
"""The number of times that a waiter acquires the write lock in that time, at least."""
POLL_INTERVAL_S = 0.05
HANDOVER_S = 0.02
"""The typical time in which a lock passes to the next waiter, even if its holder does nothing."""
POLL_INTERVAL_S_MIN = 0.002

FLOOR = "raftdjango: highest deleted token"
OFFSET = "raftdjango: token offset"
UNUSED_AFTER_MS = 60_000
ABANDONED_AFTER_MS = 24 * 3_600_000
"""How long a slot is kept after its lease has expired.

A stalled process still holds its lock if nobody else has requested it, so this period is generous.
"""
BATCH_NAMES = 100
"""Number of names that are deleted together. A site that has fewer names never deletes any."""
REQUESTS_PER_SEARCH = 20
"""This is well below `BATCH_NAMES`, so that names are deleted faster than they are added."""

_NAME_FIELD: CharField[str, str] = CharField()
"""Converts a name to its stored form. A project may name its lock with a number or a UUID."""

_request_numbers: dict[str, count[int]] = {}


class HeldLock(fences.Fence):
    """A process's slot in the queue for a lock.

    `with lock(...)` returns an instance of this class once the lock has been acquired.
    """

    def __init__(self, name: str, *, using: str, lease_s: float) -> None:
        super().__init__(name, using=using)
        self.lease_s = lease_s
        self._slots_ahead = 0
        self._slots_ahead_max = 0

    # -- Methods for the lock holder -----------------------------------------------------------

    def confirm(self) -> None:
        """Let the current transaction commit only if the lock is still held, and renew the lease.

        Raise `LockLost` if another process may hold the lock. The lock's block needs no such call,
        but a thread or a process that it has started does.
        """
        connection = connections[self.using]
        if not connection.in_atomic_block:
            raise transaction.TransactionManagementError(
                f"confirm() was called on the lock {self.name!r} outside an atomic() block for "
                f"the database {self.using!r}. Call confirm() inside the block whose writes "
                "require the lock. The call cannot protect writes to another database, such as a "
                "shard. Make such writes in the lock's 'with' block, which checks every commit."
            )
        self._renew()

    @unrecorded()
    @holding_lease()
    @unchecked()
    @fences.unfenced()
    def renew(self) -> None:
        """Renew the lease. Raise `LockLost` if another process may have acquired the lock."""
        with transaction.atomic(using=self.using):
            self._renew()

    def _renew(self) -> None:
        if self.lost:
            self._raise_lost()
        own_slot = self._slots().filter(token=self.token)
        updated_count = own_slot.update(renewed_ms=self._now_ms_under_write_lock())
        if not updated_count:
            self._raise_lost()

    # -- Queue management ----------------------------------------------------------------------

    @unrecorded()
    @unchecked()
    @fences.unfenced()
    def join(self) -> None:
        """Add a slot for this process at the end of the lock's queue."""
        names = _LockNames(self.using)
        names.find_unused()

        @atomic_retry(using=self.using)
        def append_slot() -> LockPlace:
            now_ms = self._now_ms_under_write_lock()
            names.delete_unused()
            return self._slots().create(
                lock_id=self.name,
                token=names.issue_token(self.name, now_ms),
                holder=_describe_this_process(),
                renewed_ms=now_ms,
                lease_ms=int(1000 * self.lease_s),
            )

        # The token identifies the slot. After a restore, its primary key could be used again.
        self.token = append_slot().token

    @unrecorded()
    @unchecked()
    @fences.unfenced()
    def is_first(self, grace: _GracePeriods | None = None) -> bool:
        """Delete expired slots at the front of the queue. Return whether this slot is now first.

        Without `grace`, the caller must already have given the holder a chance to renew its lease.
        """
        queue = list(self._slots().filter(token__lte=self.token).order_by("token"))
        if not queue or queue.pop().token != self.token:
            self._raise_lost()
        self._slots_ahead = len(queue)
        self._slots_ahead_max = max(self._slots_ahead_max, len(queue))
        if grace is not None:
            grace.advance(queue)
        return all(
            (grace is None or grace.is_over(slot)) and self._remove_if_expired(slot)
            for slot in queue
        )

    def _poll_interval_s(self, waited_s: float) -> float:
        """Return the time until the next `is_first()`. A slot far from the front polls rarely.

        The lock stands idle from its release until the next waiter polls. In a queue that moves
        quickly, a waiter therefore sleeps for only half of the wait that it still expects.
        """
        turn_s = waited_s / (self._slots_ahead_max - self._slots_ahead + 1)
        longest_s = max(POLL_INTERVAL_S, HANDOVER_S * self._slots_ahead)
        return max(POLL_INTERVAL_S_MIN, min(turn_s * self._slots_ahead / 2, longest_s))

    def is_taken(self) -> bool:
        """Return whether the local database shows an unexpired slot in the lock's queue."""
        now_ms = self._now_ms()
        # Every standby scheduler polls this method, and the ORM would cost far more than the query.
        table = LockPlace._meta.db_table
        sql = f"SELECT renewed_ms, lease_ms FROM {table} WHERE lock_id = %s"  # noqa: S608
        with connections[self.using].cursor() as cursor:
            cursor.execute(sql, [_NAME_FIELD.to_python(self.name)])
            leases = cursor.fetchall()
        return any(_is_lease_valid(renewed_ms, lease_ms, now_ms) for renewed_ms, lease_ms in leases)

    @unrecorded()
    @holding_lease()
    @unchecked()
    @fences.unfenced()
    def leave(self) -> bool:
        """Leave the queue, which releases the lock. Return False if the slot was already gone."""
        self.lost = True
        deleted, _ = self._slots().filter(token=self.token).delete()
        return deleted > 0

    def _remove_if_expired(self, slot: LockPlace) -> bool:
        """Delete another process's slot if its lease has expired. Return True if it was deleted."""
        if _is_lease_valid(slot.renewed_ms, slot.lease_ms, self._now_ms()):
            return False
        with transaction.atomic(using=self.using):
            # The earlier estimate of the time may predate the current leader.
            if _is_lease_valid(slot.renewed_ms, slot.lease_ms, self._now_ms_under_write_lock()):
                return False
            # Filter on `renewed_ms` so that the slot is not deleted if it has just been renewed.
            deleted, _ = self._slots().filter(token=slot.token, renewed_ms=slot.renewed_ms).delete()
        return deleted > 0

    def _slots(self) -> QuerySet[LockPlace]:
        return LockPlace.objects.using(self.using).filter(lock=self.name)

    def _now_ms_under_write_lock(self) -> int:
        """Acquire the write lock, and then return the cluster time.

        Reading the time afterward ensures that waiting for the write lock doesn't shorten a lease.
        """
        replication_of(connections[self.using]).transaction.acquire_write_lock()
        return self._now_ms()

    def _now_ms(self) -> int:
        return replication_of(connections[self.using]).client.cluster_time_ms()


class _GracePeriods:
    """Keeps a waiter from counting a pause of all writes against the leases ahead of it.

    A renewal is a write, so a migration, a long transaction or an outage can make every lease
    expire, and a waiter may arrive just after such a pause. The last part of each lease therefore
    passes only while the waiter sees that the database accepts writes. The waiter probes that by
    acquiring the write lock, which is granted in order, so a waiting renewal gets its turn. However
    long a probe takes, it counts for only a fraction of the grace period.
    """

    def __init__(self, waiter: HeldLock) -> None:
        self._waiter = waiter
        self._remaining_s: dict[tuple[int, int], float] = {}
        """The rest of each overdue slot's grace period, by (token, renewed_ms)."""
        self._probed_at = time.monotonic()
        self.have_all_expired = False
        """Whether the lock is probably free, because all leases ahead have expired."""

    def advance(self, slots: Sequence[LockPlace]) -> None:
        """Count the time since the previous call against the slots whose renewal is overdue."""
        now_ms = self._waiter._now_ms()
        self.have_all_expired = not any(
            _is_lease_valid(slot.renewed_ms, slot.lease_ms, now_ms) for slot in slots
        )
        overdue = [
            slot
            for slot in slots
            if not _is_lease_valid(slot.renewed_ms, slot.lease_ms - 1000 * _grace_s(slot), now_ms)
        ]
        if overdue:
            with transaction.atomic(using=self._waiter.using):
                self._waiter._now_ms_under_write_lock()
        now = time.monotonic()
        self._remaining_s = {
            (slot.token, slot.renewed_ms): self._count_down(slot, now - self._probed_at)
            for slot in overdue
        }
        self._probed_at = now

    def _count_down(self, slot: LockPlace, elapsed_s: float) -> float:
        grace_s = _grace_s(slot)
        remaining_s = self._remaining_s.get((slot.token, slot.renewed_ms))
        if remaining_s is None:
            return grace_s
        return remaining_s - min(elapsed_s, grace_s / GRACE_PROBES_MIN)

    def is_over(self, slot: LockPlace) -> bool:
        """Return whether a slot's process has had its chance to renew the lease."""
        return self._remaining_s.get((slot.token, slot.renewed_ms), math.inf) <= 0


def _grace_s(slot: LockPlace) -> float:
    return min(slot.lease_ms / 1000 / RENEWALS_PER_LEASE, GRACE_S_MAX)


class lock(ContextDecorator):  # noqa: N801 - used as a function
    """A context manager and decorator that holds a named lock. Other processes wait in a queue.

    `timeout` is the number of seconds to wait before raising `LockNotAcquired`. Pass 0 to fail
    immediately or None to wait indefinitely. `lease` is the number of seconds after which another
    process may acquire the lock if this process dies or stalls.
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
        self._held_lock: HeldLock | None = None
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
                f"{getattr(function, '__qualname__', function)} because its body would run after "
                "the lock is released. Async functions and generators are not supported."
            )
        return super().__call__(function)

    def __enter__(self) -> HeldLock:
        """Acquire the lock, waiting for it if necessary."""
        if self._held_lock is not None:
            raise RuntimeError(
                f"This lock({self.name!r}) is already in use. Call lock() separately for each "
                "'with' block."
            )
        held = HeldLock(self.name, using=lock_database_alias(self.using), lease_s=self.lease)
        _check_not_in_transaction(held)
        self._join(held)
        renewer = _LeaseRenewer(held)
        try:
            self._wait(held)
        except BaseException:
            renewer.stop_and_release()
            raise
        self._held_lock = held
        self._renewer = renewer
        if len(replicated_aliases()) > 1:
            # Seeing the previous holder's release says nothing about the other databases.
            wait_again()
        fences.enter(held)
        return held

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release the lock. Raise `LockLost` if the block has not held it until the end."""
        held = self._held_lock
        renewer = self._renewer
        self._renewer = None
        self._held_lock = None
        assert held is not None
        assert renewer is not None
        has_committed = fences.leave(held)
        if has_committed:
            record_commit()  # The middleware does not see every kind of commit.
        was_held = renewer.stop_and_release()
        if not was_held:
            # The block has outlasted a lease, so it has probably been waiting for another service.
            record_possible_side_effect()
        if exc_value is None and not was_held:
            raise LockLost(
                f"The block of the lock {self.name!r} has run to its end, but the lock may have "
                "been lost before then, so another process may have done the same work. Whatever "
                "the block has committed remains saved. Check the result of the work, and do not "
                "simply repeat it."
            )
        if has_committed and isinstance(exc_value, ReplicationError):
            self._withdraw_advice_to_retry(exc_value)

    def _withdraw_advice_to_retry(self, error: ReplicationError) -> None:
        message = str(error).replace(RETRY_ADVICE, "This transaction has written nothing.")
        error.args = (
            f"{message} The block of the lock {self.name!r} may already have committed other "
            "writes, so running it again could repeat them.",
            *error.args[1:],
        )

    def _join(self, held: HeldLock) -> None:
        try:
            if self.timeout == 0 and _is_still_taken(held):
                raise self._not_acquired_error()
            held.join()
        except OperationalError as error:
            if not str(error).startswith("no such table"):
                raise
            if router.allow_migrate_model(held.using, LockPlace):
                advice = (
                    f"Run: {command('manage', 'migrate', 'raftdjango', '--database', held.using)}"
                )
            else:
                advice = "Omit the 'using' argument, since a lock covers all databases and shards."
            raise OperationalError(
                f"lock({self.name!r}) requires the tables for named locks, which do not exist in "
                f"the database {held.using!r}. {advice}"
            ) from error

    @untraced()
    def _wait(self, held: HeldLock) -> None:
        started_at = time.monotonic()
        deadline = math.inf if self.timeout is None else started_at + self.timeout
        yielded: list[Any] = []
        grace = _GracePeriods(held)
        with waiting(held.using):
            while not _is_first(held, grace, deadline):
                # Otherwise, callers with a short timeout could never replace a dead holder.
                remaining_s = math.inf if grace.have_all_expired else deadline - time.monotonic()
                if remaining_s <= 0:
                    raise self._not_acquired_error()
                # The caller may be in a transaction on another database.
                yielded = yielded or yield_before_waiting()
                time.sleep(min(held._poll_interval_s(time.monotonic() - started_at), remaining_s))
        resume_after_waiting(yielded)

    def _not_acquired_error(self) -> LockNotAcquired:
        return LockNotAcquired(
            f"The lock {self.name!r} could not be acquired within {self.timeout:g} seconds because "
            "another process holds it."
        )


class _LockNames:
    """Issues a request's fencing token, and deletes the rows of names that are no longer used.

    A `NamedLock` row holds the last token of its name. Tokens are also never lower than the cluster
    time, so the row is redundant once the cluster time has passed its token. Releases before 0.7
    follow the same rule, so their tokens keep increasing after a deletion too.

    The cluster time goes back only if the data moves to another cluster, for example in a restore
    to new machines. Two reserved rows cover that case. `FLOOR` holds the highest deleted token. If
    the time is below that token, `OFFSET` is raised, and is added to the time from then on.
    """

    def __init__(self, using: str) -> None:
        self._using = using
        self._rows = NamedLock.objects.using(using)
        self._applied_ms = 0
        self._unused_names: list[str] = []

    @untraced()
    def find_unused(self) -> None:
        """Occasionally choose names to delete. This scans the table, so hold no write lock."""
        if next(_request_numbers.setdefault(self._using, count())) % REQUESTS_PER_SEARCH:
            return
        # This node's estimate of the cluster time may be ahead of another node's estimate, but no
        # later writer's estimate is behind the time of an applied entry.
        self._applied_ms = State.objects.using(self._using).values_list("time_ms", flat=True).get()
        names = list(self._unused_rows().values_list("name", flat=True)[:BATCH_NAMES])
        if len(names) == BATCH_NAMES:
            self._unused_names = names

    @untraced()
    def delete_unused(self) -> None:
        """Delete the chosen names that are still unused. The caller must hold the write lock."""
        if not self._unused_names:
            return
        rows = self._unused_rows().filter(name__in=self._unused_names)
        if tokens := list(rows.values_list("last_token", flat=True)):
            (floor,) = self._read(FLOOR)
            self._store(FLOOR, max(floor, *tokens))
            rows.delete()

    def issue_token(self, name: str, now_ms: int) -> int:
        """Return the next fencing token for a name. The caller must hold the write lock."""
        last_token, floor, offset = self._read(name, FLOOR, OFFSET)
        if floor and now_ms + offset <= floor:
            offset = floor + 1
            self._store(OFFSET, offset)
        # The time also keeps tokens increasing after a restore has rolled back `last_token`.
        token = max(last_token + 1, now_ms + offset)
        self._store(name, token)
        return token

    def _unused_rows(self) -> QuerySet[NamedLock]:
        (offset,) = self._read(OFFSET)
        slots = LockPlace.objects.filter(
            lock=OuterRef("pk"),
            renewed_ms__gte=self._applied_ms - ABANDONED_AFTER_MS - F("lease_ms"),
        )
        return self._rows.filter(
            ~Exists(slots), last_token__lt=self._applied_ms + offset - UNUSED_AFTER_MS
        ).exclude(name__in=[FLOOR, OFFSET])

    def _read(self, *names: str) -> list[int]:
        tokens = dict(self._rows.filter(name__in=names).values_list("name", "last_token"))
        return [tokens.get(_NAME_FIELD.to_python(name), 0) for name in names]

    def _store(self, name: str, token: int) -> None:
        NamedLock(name=name, last_token=token).save(using=self._using)


class _LeaseRenewer:
    """Runs a background thread that renews the lease on a slot in a lock's queue."""

    def __init__(self, held: HeldLock) -> None:
        self._held_lock = held
        self._pid = os.getpid()
        self._stopped = threading.Event()
        self._renewed_at = time.monotonic()
        self._thread: threading.Thread | None = None
        # Don't start the thread inside a transaction, which would block the thread's renewals.
        if not connections[held.using].in_atomic_block:
            self._thread = threading.Thread(target=self._run, name="raftdjango-lock", daemon=True)
            self._thread.start()

    def stop_and_release(self) -> bool:
        """Stop renewing the lease and leave the queue. Return False if the lock may have been lost.

        If leaving fails, the lease will expire.
        """
        if os.getpid() != self._pid:
            return True  # A forked child is leaving the block, but its parent still holds the lock.
        held = self._held_lock
        ended_at = time.monotonic()
        self._stopped.set()
        if self._thread is not None:
            self._thread.join()
        was_lost = held.lost
        try:
            return held.leave()
        except Error as error:
            logger.warning(
                "The lock %r could not be released and will remain held for up to %g seconds: %s",
                held.name,
                held.lease_s,
                error,
            )
        return not was_lost and ended_at - self._renewed_at < held.lease_s

    @untraced()
    def _run(self) -> None:
        held = self._held_lock
        interval_s = held.lease_s / RENEWALS_PER_LEASE
        due_at = self._renewed_at + interval_s
        has_failed = False
        try:
            while not self._stopped.wait(due_at - time.monotonic()):
                started_at = time.monotonic()
                try:
                    held.renew()
                except LockLost as error:
                    logger.error("%s", error)
                    return
                except Error as error:
                    if not has_failed:
                        logger.warning("The lock %r could not be renewed: %s", held.name, error)
                    has_failed = True
                    # After an outage, the renewal must arrive within a waiter's grace period.
                    due_at = time.monotonic() + min(interval_s, GRACE_S_MAX) / GRACE_PROBES_MIN
                else:
                    has_failed = False
                    self._renewed_at = started_at
                    due_at = started_at + interval_s
        finally:
            connections[held.using].close()


def leader_only(function: Callable[P, R]) -> Callable[P, R | None]:
    """Run the decorated function only on the leader's machine, and return None on other machines.

    This is intended for jobs that cron starts on every machine at the same time. If the leader
    changes just then, the job may run twice or not at all. If that is unacceptable, use
    `manage.py raftonce` or the Celery scheduler instead.
    """

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
        return function(*args, **kwargs) if is_leader() else None

    return run


def is_leader(using: str | None = None) -> bool:
    """Return whether this machine's node is the leader, after confirming it with a majority."""
    client = replication_of(connections[lock_database_alias(using)]).client
    timeout_s = get_settings().commit_timeout_s
    before = client.status(timeout_s=timeout_s)
    # Check the role too, because a replica can have the same name as a member that isn't listed in
    # the replica's `NODES` setting.
    if before["leader"] != before["node"] or before.get("role") == "replica":
        return False
    client.refresh(timeout_s=timeout_s)
    after = client.status(timeout_s=timeout_s)
    return after["leader"] == after["node"] and after["term"] == before["term"]


def lock_database_alias(using: str | None = None) -> str:
    """Return the alias of the lock database. Raise `ValueError` if it is not replicated."""
    alias = using or router.db_for_write(LockPlace)
    if alias not in replicated_aliases():
        raise ValueError(
            f"Locks require a replicated database, but {alias!r} is not replicated. Specify a "
            "replicated database with the 'using' argument, or add "
            "'raftdjango.routers.ReplicatedRouter' to DATABASE_ROUTERS."
        )
    return alias


def _is_first(held: HeldLock, grace: _GracePeriods, deadline: float) -> bool:
    """Call `is_first()`, but keep waiting if a long transaction has the write lock."""
    try:
        return held.is_first(grace)
    except ClusterUnavailable as error:
        if is_caused_by_outage(error) or time.monotonic() >= deadline:
            raise
        return False


def _is_still_taken(held: HeldLock) -> bool:
    """Return whether the lock is taken. If it seems so, its release may not have arrived yet."""
    with unchecked():
        seems_taken = held.is_taken()
    return seems_taken and held.is_taken()


def _is_lease_valid(renewed_ms: int, lease_ms: float, now_ms: int) -> bool:
    # Treat a renewal time far in the future as expired. Such a time comes from a backup of another
    # cluster, and this cluster's clock may never reach it.
    return abs(now_ms - renewed_ms) <= lease_ms


def _describe_this_process() -> str:
    return f"{get_settings().node_id} (process {os.getpid()})"


def _check_not_in_transaction(held: HeldLock) -> None:
    # Like Django's `atomic(durable=True)`, ignore the blocks that Django's `TestCase` opens.
    blocks = connections[held.using].atomic_blocks
    if any(not getattr(block, "_from_testcase", False) for block in blocks):
        raise transaction.TransactionManagementError(
            f"lock({held.name!r}) cannot be used inside an atomic() block for the database "
            f"{held.using!r}, because other processes would not see the lock until the block "
            "commits. Acquire the lock first, then enter the atomic() block."
        )
