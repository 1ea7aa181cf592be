"""Run a job on only one machine, even though the scheduler on every machine starts it.

This requires two separate mechanisms:

* A machine claims a scheduled run by inserting a `JobRun` row. A lock would not be enough, because
  a short job may release it before cron has even started the job on the next machine. Two starts
  belong to the same scheduled run if they are less than half the job's interval apart. Each machine
  records the start time with the same clock that its cron uses, so clock skew cancels out.
  If the schedule is known, the due time takes the place of the start time.
* A named lock prevents successive runs from overlapping.

The claim is committed before the job starts and is never withdrawn. Each scheduled run is therefore
executed at most once, even if the machine that claimed it crashes.

An extra run, which an operator starts, takes the lock but claims no scheduled run. A scheduled run
that falls due in the meantime waits for it.

A job that has lost its lock commits nothing more (see `backends/sqlite3/fences.py`). Its program
can have other effects too, so `OverlapGuard` stops it when another run may start.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import TYPE_CHECKING, TypeVar

from django.db import Error, connections
from django.db.models import Q

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3 import fences
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import get_settings
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    LockLost,
    LockNotAcquired,
    ReplicationError,
    is_caused_by_outage,
)
from raftdjango.locks import LEASE_S, HeldLock, lock, lock_database_alias
from raftdjango.models import JobRun
from raftdjango.transaction import atomic_retry
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.models import QuerySet

R = TypeVar("R")

NOT_RUN_EXIT_STATUS = 75
"""The exit status for a job that could not be started (`EX_TEMPFAIL` in sysexits.h)."""
LOCK_TIMEOUT_S = LEASE_S + 5
"""Timeout for acquiring the job's lock, long enough for a crashed machine's lease to expire."""
PROOF_TIMEOUT_S = 1.0
UNPROVEN_S_MAX = 5.0
"""How long a job continues without proof that it holds its lock, if its next run is due.

This outlasts an election. With the time to stop the program, it is less than what remains of a
lease just before its renewal.
"""
RETAINED_RUNS_MAX = 100
"""Number of claimed runs to keep for each job.

Older runs are kept so that a machine whose clock is far behind does not execute them again.
"""


def lock_name(job: str) -> str:
    """Return the name of the lock that is held while a job runs."""
    return f"raftonce {job}"


def is_locked(name: str) -> bool:
    """Return whether the local database shows that a live process has the lock with this name."""
    return HeldLock(name, using=lock_database_alias(), lease_s=LEASE_S).is_taken()


class JobNotRun(Exception):
    """The job was due, but could not be started on this machine."""


class OverlapGuard:
    """Decides when a job's program must be stopped, so that it does not overlap with the next run.

    An outage alone is no reason, because a nightly job may well finish after it. A migration or a
    long transaction is no reason either, because it does not count against the lease.
    """

    def __init__(self, held_lock: HeldLock, is_next_run_due: Callable[[], bool]) -> None:
        self._held_lock = held_lock
        self._is_next_run_due = is_next_run_due
        self._proven_at = time.monotonic()

    def should_stop(self) -> bool:
        """Return whether another run may start. Call this about once a second."""
        asked_at = time.monotonic()
        client = replication_of(connections[self._held_lock.using]).client
        try:
            # No proof can arrive while this machine applies a large write, perhaps the job's own.
            if not client.status(timeout_s=PROOF_TIMEOUT_S).get("long_entry"):
                fences.verify(self._held_lock, PROOF_TIMEOUT_S)
        except Error:
            is_overdue = time.monotonic() - self._proven_at >= UNPROVEN_S_MAX
            return (self._held_lock.lost or is_overdue) and self._is_next_run_due()
        self._proven_at = asked_at
        return False


class Job:
    """A job that is scheduled at most once every `interval_s` seconds.

    `warn` is called with the text of each warning.
    """

    def __init__(self, name: str, interval_s: float, warn: Callable[[str], None]) -> None:
        self._name = name
        self._tolerance_ms = int(interval_s * 1000 / 2)
        self._warn = warn
        self._alias = lock_database_alias()
        self.held_lock: HeldLock | None = None
        """The job's lock, once `run_once()` has acquired it."""

    def run_once(self, started_at: float, work: Callable[[], int]) -> int | None:
        """Call `work` and return its exit status, or return None if the run is already claimed."""
        run = self._claim(int(started_at * 1000))
        if run is None:
            return None
        with ExitStack() as stack:
            try:
                self._wait_for_lock(stack, run)
            except LockNotAcquired:
                self._record_exit_status(run, NOT_RUN_EXIT_STATUS)
                raise JobNotRun(
                    f"The job {self._name!r} was skipped, because its previous run has not "
                    "finished. It will run at the first scheduled time after that run finishes."
                ) from None
            except ReplicationError as error:
                raise JobNotRun(
                    f"The job {self._name!r} was skipped and will not run until its next "
                    f"scheduled time, because its lock could not be acquired: {error}"
                ) from error
            return self._execute(stack, run, work)

    def run_extra(self, started_at: float, work: Callable[[], int]) -> int:
        """Call `work` outside the schedule, and return its exit status."""
        with ExitStack() as stack:
            try:
                self._acquire_lock(stack, timeout_s=0)
                insert = atomic_retry(using=self._alias)(self._insert_run)
                run = _retry_while_locked(lambda: insert(-int(started_at * 1000)))
            except LockNotAcquired:
                raise JobNotRun(
                    f"The job {self._name!r} was not started, because it is already running. To "
                    f"see where, run: {command('jobs')}"
                ) from None
            except ReplicationError as error:
                raise JobNotRun(f"The job {self._name!r} was not started. {error}") from error
            return self._execute(stack, run, work)

    def _wait_for_lock(self, stack: ExitStack, run: JobRun) -> None:
        """Acquire the lock. However long an extra run takes, it only delays a scheduled run."""
        while True:
            try:
                return self._acquire_lock(stack, LOCK_TIMEOUT_S)
            except LockNotAcquired:
                if not self._follows_extra_run(run):
                    raise

    def _acquire_lock(self, stack: ExitStack, timeout_s: float) -> None:
        job_lock = lock(lock_name(self._name), timeout=timeout_s)
        self.held_lock = _retry_while_locked(lambda: stack.enter_context(job_lock))

    @unchecked()
    def _follows_extra_run(self, run: JobRun) -> bool:
        # An extra run can get the lock just after this run has been claimed.
        others = self._runs().filter(Q(pk__lt=run.pk) | Q(started_ms__lt=0))
        latest = others.exclude(exit_status=NOT_RUN_EXIT_STATUS).order_by("pk").last()
        return latest is not None and latest.is_extra

    def _execute(self, stack: ExitStack, run: JobRun, work: Callable[[], int]) -> int:
        """Do the work and record its result. `stack` holds the job's lock."""
        self._report_unfinished_run(run)
        status = work()
        self._record_exit_status(run, status)
        try:
            stack.close()
        except LockLost:
            self._warn(
                f"The job {self._name!r} may have lost its lock while it was running. Without "
                "the lock, it could commit nothing more."
            )
        return status

    def _insert_run(self, started_ms: int) -> JobRun:
        """Add a run, and delete the oldest runs."""
        runs = self._runs()
        run = runs.create(job=self._name, started_ms=started_ms, machine=get_settings().node_id)
        old_keys = list(runs.order_by("-pk").values_list("pk", flat=True)[RETAINED_RUNS_MAX:])
        runs.filter(pk__in=old_keys).delete()
        return run

    @unchecked()
    def _claim(self, started_ms: int) -> JobRun | None:
        """Claim the scheduled run for this machine, or return None if it is already claimed."""
        existing_claims = self._runs().filter(
            started_ms__gt=started_ms - self._tolerance_ms,
            started_ms__lt=started_ms + self._tolerance_ms,
        )
        run: JobRun | None = None

        @atomic_retry(using=self._alias)
        def claim() -> None:
            nonlocal run
            run = None
            if not existing_claims.exists():
                run = self._insert_run(started_ms)

        try:
            if not existing_claims.exists():  # This read is local and works without a majority.
                _retry_while_locked(claim)
        except CommitUncertain as error:
            if not error.resolve():
                raise JobNotRun(
                    f"The job {self._name!r} was not started on this machine, because the cluster "
                    "did not confirm this machine's claim to run it. The job might not run on any "
                    f"machine until its next scheduled time. Check '{command('status')}'."
                ) from error
        except ReplicationError as error:
            raise JobNotRun(
                f"The job {self._name!r} was not started on this machine. It will run only if "
                f"another machine can reach a majority of the cluster. {error}"
            ) from error
        return run

    @unchecked()
    def _report_unfinished_run(self, run: JobRun) -> None:
        """Warn if the previous run has no exit status.

        The caller holds the job's lock, so the previous run has either crashed or lost the lock.
        Acquiring the lock has made that run's record current on this machine.
        """
        earlier_runs = self._runs().filter(pk__lt=run.pk).exclude(exit_status=NOT_RUN_EXIT_STATUS)
        previous_run = earlier_runs.order_by("pk").last()
        if previous_run is not None and previous_run.exit_status is None:
            started_at = datetime.fromtimestamp(previous_run.started_at, UTC)
            self._warn(
                f"The previous run of {self._name!r}, started on {previous_run.machine} at "
                f"{started_at:%Y-%m-%d %H:%M:%S} UTC, did not record an exit status and may be "
                "incomplete."
            )

    @fences.unfenced()
    def _record_exit_status(self, run: JobRun, status: int) -> None:
        try:
            self._runs().filter(pk=run.pk, started_ms=run.started_ms).update(exit_status=status)
        except Error as error:
            self._warn(f"The exit status of the job {self._name!r} could not be recorded: {error}")

    def _runs(self) -> QuerySet[JobRun]:
        return JobRun.objects.using(self._alias).filter(job=self._name)


def _retry_while_locked(write: Callable[[], R]) -> R:
    """Call `write` until it gets the write lock, so that a long transaction only delays a run."""
    while True:
        try:
            return write()
        except ClusterUnavailable as error:
            if is_caused_by_outage(error):
                raise
