"""Rehearse a restore of each database once a week, after the daily backup.

A member claims a database's rehearsal just before it downloads anything, so the claims limit the
downloads even if the process is killed. A first failure may be transient, and is retried the next
day. After two failures in a row, the rehearsal is weekly again. A rehearsal that could not even
start has downloaded no base backup, and is attempted again after every backup.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from django.db import Error

from raftdjango.conf import backed_up_aliases
from raftdjango.locks import lock_database_alias
from raftdjango.models import JobRun
from raftdjango.node.status.audit_trail.rehearsals import last_rehearsal, rehearsal_results
from raftdjango.ops.cron.jobs import Job, JobNotRun
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import read_audit_trail
from raftdjango.ops.restore import rehearsal
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from django.db.models import QuerySet

    from raftdjango.ops.dialog import Dialog

DAY_S = 24 * 3600
DUE_AFTER_S = 6.5 * DAY_S
"""Less than a week, because the daily backup does not always finish at the same time."""
RETRY_AFTER_S = 0.5 * DAY_S
ATTEMPTS_MAX = 2
"""The number of consecutive failures after which the timer waits for a week."""


def rehearse_if_due(dialog: Dialog) -> None:
    """Run the rehearsals that are due, and report failures only as warnings."""
    for alias in backed_up_aliases():
        try:
            _report_unfinished(alias, dialog)
            due_after_s = RETRY_AFTER_S if _needs_retry(alias) else DUE_AFTER_S
            if not _was_claimed(alias, within_s=due_after_s):
                _claim_and_rehearse(alias, due_after_s, dialog)
        except OperationAborted as error:
            dialog.warn(str(error))
        except (JobNotRun, Error) as error:
            dialog.warn(f"The restore rehearsal for the database {alias} was skipped: {error}")


def _report_unfinished(alias: str, dialog: Dialog) -> None:
    """Record a failure if an earlier day's rehearsal was claimed, but has left no result."""
    claim = _claims(alias).first()
    if claim is None or claim.exit_status is not None:
        return
    started_at = claim.started_ms / 1000
    last = last_rehearsal(read_audit_trail(alias))
    has_result = last is not None and last.time > started_at
    if not has_result and wall_time() > started_at + RETRY_AFTER_S:
        dialog.warn(rehearsal.record_unfinished(alias, claim.machine))


def _needs_retry(alias: str) -> bool:
    """Return whether the last rehearsal failed, unless the timer has failed twice in a row."""
    results = rehearsal_results(read_audit_trail(alias))
    failures = list(takewhile(lambda result: result.has_failed, results))
    # The results also include manual rehearsals and rehearsals that could not start.
    failed_claims = [claim for claim in _claims(alias)[:ATTEMPTS_MAX] if claim.exit_status != 0]
    return bool(failures) and min(len(failures), len(failed_claims)) < ATTEMPTS_MAX


def _claim_and_rehearse(alias: str, due_after_s: float, dialog: Dialog) -> None:
    timeline = rehearsal.prepare(alias)

    def work() -> int:
        try:
            dialog.say(rehearsal.describe_success(alias, rehearsal.rehearse(alias, timeline)))
        except OperationAborted as error:
            dialog.warn(str(error))
            return 1
        return 0

    # A job treats starts that are less than half of its interval apart as one run.
    Job(_job_name(alias), 2 * due_after_s, dialog.warn).run_once(wall_time(), work)


def _job_name(alias: str) -> str:
    return f"raftdjango-rehearsal-{alias}"


def _was_claimed(alias: str, *, within_s: float) -> bool:
    now = wall_time()
    period_ms = (int((now - within_s) * 1000), int((now + within_s) * 1000))
    return _claims(alias).filter(started_ms__range=period_ms).exists()


def _claims(alias: str) -> QuerySet[JobRun]:
    """Return the claims on a database's rehearsals, newest first."""
    return JobRun.objects.using(lock_database_alias()).filter(job=_job_name(alias)).order_by("-pk")
