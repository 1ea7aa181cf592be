"""Runs a job on one machine, although the scheduler of every machine starts it.

Two separate mechanisms are needed:

* A `JobRun` row claims a due time. A lock could not, because a short job may release it before the
  next machine's cron has even started. Two starts belong to the same due time if they are less than
  half the job's interval apart. Each start is measured by its own machine's clock, which is the
  clock that its cron follows, so differences between the clocks cancel out.
* A named lock keeps the runs of successive due times from overlapping.

The claim is committed before the job starts, and is never withdrawn. So a due time runs at most
once, even if its machine dies.
"""

from __future__ import annotations

from contextlib import ExitStack
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from django.db import Error

from raftdjango.conf import get_settings
from raftdjango.exceptions import CommitUncertain, LockLost, LockNotAcquired, ReplicationError
from raftdjango.locks import LEASE_S, lock, lock_database_alias
from raftdjango.models import JobRun
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.models import QuerySet

    from raftdjango.locks import HeldLock

NOT_RUN = 75
"""The exit status if the job could not be started. It is `EX_TEMPFAIL` of sysexits.h."""
LOCK_WAIT_S = LEASE_S + 5
"""How long to wait for the previous run. The lease of a dead machine expires within this time."""
RUNS_KEPT = 100
"""Older claims matter to a machine whose clock is several intervals behind."""


class JobNotRun(Exception):
    """The job was due, but could not be started on this machine."""


class Job:
    """A job that is due every `interval_s` seconds, or less often. `warn` receives diagnostics."""

    def __init__(self, name: str, interval_s: float, warn: Callable[[str], None]) -> None:
        self._name = name
        self._tolerance_ms = int(interval_s * 1000 / 2)
        self._warn = warn
        self._using = lock_database_alias()

    def run_once(self, started_at: float, work: Callable[[], int]) -> int | None:
        """Return the exit status of `work`, or None if the due time has already been claimed."""
        run = self._claim(int(started_at * 1000))
        if run is None:
            return None
        with ExitStack() as stack:
            try:
                held = stack.enter_context(lock(f"raftonce {self._name}", timeout=LOCK_WAIT_S))
            except LockNotAcquired:
                self._record_end(run, NOT_RUN)
                raise JobNotRun(
                    f"The job {self._name!r} was skipped, because its previous run has not "
                    "finished. It will run at the first due time after that."
                ) from None
            except ReplicationError as error:
                raise JobNotRun(
                    f"The job {self._name!r} was skipped until its next due time, because its "
                    f"lock could not be taken: {error}"
                ) from error
            self._report_unfinished_run(run)
            status = work()
            self._record_end(run, status)
            self._report_lost_lock(held)
        return status

    def _claim(self, started_ms: int) -> JobRun | None:
        """Claim the due time for this machine, or return None if it has already been claimed."""
        rivals = self._runs().filter(
            started_ms__gt=started_ms - self._tolerance_ms,
            started_ms__lt=started_ms + self._tolerance_ms,
        )
        run: JobRun | None = None

        @atomic_retry(using=self._using)
        def claim() -> None:
            nonlocal run
            run = None
            if rivals.exists():
                return
            run = self._runs().create(
                job=self._name, started_ms=started_ms, machine=get_settings().node_id
            )
            old_keys = list(self._runs().order_by("-pk").values_list("pk", flat=True)[RUNS_KEPT:])
            self._runs().filter(pk__in=old_keys).delete()

        try:
            if not rivals.exists():  # This read is local, so it needs no majority.
                claim()
        except CommitUncertain as error:
            if not error.resolve():
                raise JobNotRun(
                    f"The job {self._name!r} was not started on this machine, because the cluster "
                    "did not confirm its claim. It may not run anywhere until its next due time. "
                    "Check 'manage.py raftctl status'."
                ) from error
        except ReplicationError as error:
            raise JobNotRun(
                f"The job {self._name!r} was not started on this machine. It runs only if another "
                f"machine can reach a majority of the cluster. {error}"
            ) from error
        return run

    def _report_unfinished_run(self, run: JobRun) -> None:
        """Warn if the previous run never ended. The lock is held, so that run no longer has it."""
        earlier = self._runs().filter(pk__lt=run.pk).exclude(exit_status=NOT_RUN)
        previous = earlier.order_by("pk").last()
        if previous is not None and previous.exit_status is None:
            started = datetime.fromtimestamp(previous.started_ms / 1000, UTC)
            self._warn(
                f"The previous run of {self._name!r}, started on {previous.machine} at "
                f"{started:%Y-%m-%d %H:%M:%S} UTC, did not report its end. It may be incomplete."
            )

    def _report_lost_lock(self, held: HeldLock) -> None:
        try:
            held.renew()
        except LockLost:
            self._warn(
                f"The job {self._name!r} lost its lock while it ran, so a later run may have "
                "overlapped with it."
            )
        except Error:
            pass  # Without a majority, this machine cannot know.

    def _record_end(self, run: JobRun, status: int) -> None:
        try:
            self._runs().filter(pk=run.pk, started_ms=run.started_ms).update(exit_status=status)
        except Error as error:
            self._warn(f"The end of the job {self._name!r} could not be recorded: {error}")

    def _runs(self) -> QuerySet[JobRun]:
        return JobRun.objects.using(self._using).filter(job=self._name)
