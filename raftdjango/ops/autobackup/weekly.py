"""Rehearse a restore of each database once a week, after the daily backup.

A machine claims a database's rehearsal for the week just before it downloads anything. Failures and
crashes therefore never cause additional downloads, whereas a rehearsal that could not even start is
attempted again after the next backup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import Error

from raftdjango.conf import backed_up_aliases
from raftdjango.locks import lock_database_alias
from raftdjango.models import JobRun
from raftdjango.node.status.audit_trail.files import wall_time
from raftdjango.ops.cron.jobs import Job, JobNotRun
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import rehearsal

if TYPE_CHECKING:
    from raftdjango.ops.dialog import Dialog

DAY_S = 24 * 3600
DUE_AFTER_S = 6.5 * DAY_S
"""Less than a week, because the daily backup does not always finish at the same time."""
TIMER_MISSING_AFTER_S = 8 * DAY_S


def rehearse_if_due(dialog: Dialog) -> None:
    """Run the rehearsals that are due, and report failures only as warnings."""
    for alias in backed_up_aliases():
        try:
            if not _was_claimed(alias, within_s=DUE_AFTER_S):
                _claim_and_rehearse(alias, dialog)
        except OperationAborted as error:
            dialog.warn(str(error))
        except (JobNotRun, Error) as error:
            dialog.warn(f"The restore rehearsal for the database {alias} was skipped: {error}")


def is_timer_rehearsing() -> bool:
    """Return whether the backup timer has recently rehearsed, on any machine."""
    try:
        aliases = backed_up_aliases()
        return any(_was_claimed(alias, within_s=TIMER_MISSING_AFTER_S) for alias in aliases)
    except (ValueError, Error):  # The timer cannot run without a replicated table of job runs.
        return False


def _claim_and_rehearse(alias: str, dialog: Dialog) -> None:
    timeline = rehearsal.prepare(alias)

    def work() -> int:
        try:
            dialog.say(rehearsal.describe_success(alias, rehearsal.rehearse(alias, timeline)))
        except OperationAborted as error:
            dialog.warn(str(error))
            return 1
        return 0

    # A job treats starts that are less than half of its interval apart as one run.
    Job(_job_name(alias), 2 * DUE_AFTER_S, dialog.warn).run_once(wall_time(), work)


def _job_name(alias: str) -> str:
    return f"raftdjango-rehearsal-{alias}"


def _was_claimed(alias: str, *, within_s: float) -> bool:
    now = wall_time()
    period_ms = (int((now - within_s) * 1000), int((now + within_s) * 1000))
    runs = JobRun.objects.using(lock_database_alias())
    return runs.filter(job=_job_name(alias), started_ms__range=period_ms).exists()
