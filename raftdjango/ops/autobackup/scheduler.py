"""Decides when the daily backup is due, and asks that question every hour.

A backup is due if the location has no complete backup since 03:00 UTC. That one rule makes the
nightly backup, repeats a failed backup, and makes up for a night on which the machines were down.
On a server, a systemd timer asks the question. Elsewhere, `run_forever()` does.
"""

from __future__ import annotations

import random
import subprocess
import time
from typing import TYPE_CHECKING, NoReturn

from raftdjango.conf import backed_up_aliases, main_alias
from raftdjango.ops.backups.manifest import find_unfinished, time_of
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import read_audit_trail
from raftdjango.utils.advice import command
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.ops.backups.catalog import Catalog
    from raftdjango.ops.backups.manifest import Backup

HOUR_S = 3600
DAY_S = 24 * HOUR_S
DAILY_OFFSET_S = 3 * HOUR_S
BACKOFF_MAX_S = 6 * HOUR_S
RANDOM_DELAY_MAX_S = 120
"""The delay prevents a machine whose backups fail from being the first every time."""
BACKUP_OPTIONS = ("--retry",)
"""The options of the hourly run. With this spelling, a timer also works after a rollback to 0.9."""
REHEARSAL_OPTIONS = ("--rehearse", "--if-due")
"""The options of the daily run on a site that has an archive, but no daily backups."""
TIMEOUT_S = 12 * HOUR_S
"""A backup that hangs must be stopped, because its lock blocks the other machines' backups."""


def is_due(catalog: Catalog, cluster: str) -> bool:
    """Return whether a cluster needs a backup now.

    Raise `OperationAborted` if it needs one, but has to wait because earlier attempts have failed.
    """
    now = wall_time()
    day_start = now - (now - DAILY_OFFSET_S) % DAY_S

    def is_today(time_ms: int) -> bool:
        # A backup from a machine whose clock was far ahead must not suppress the coming days'.
        return day_start <= time_ms / 1000 < day_start + DAY_S

    backups = [item for item in catalog.backups(daily_only=True) if item.cluster == cluster]
    if any(is_today(backup.time_ms) for backup in filter(_is_complete, backups)):
        return False
    attempts_ms = [backup.time_ms for backup in backups]
    attempts_ms += map(time_of, find_unfinished(catalog.location, [cluster]))
    if not attempts_ms and _was_created_after(day_start):
        return False
    if todays_ms := list(filter(is_today, attempts_ms)):
        _check_backoff(day_start, max(todays_ms) / 1000, now)
    return True


def _is_complete(backup: Backup) -> bool:
    return not backup.missing(backed_up_aliases())


def _was_created_after(moment: float) -> bool:
    """Return whether the cluster is new. Its first backup then waits for the next night."""
    return min((event.time for event in read_audit_trail(main_alias())), default=0) > moment


def _check_backoff(day_start: float, last_attempt: float, now: float) -> None:
    """Double the delay after each attempt that has left files.

    One database that keeps failing would otherwise cause a copy of all the others every hour.
    """
    delay_s = min(last_attempt - day_start, BACKOFF_MAX_S)
    if now < last_attempt + delay_s - HOUR_S / 2:
        raise OperationAborted(
            "Today's backup is incomplete, and the next attempt is not due yet. To make a backup "
            f"now and see any errors, run: {command('autobackup', '--force')}"
        )


def run_forever(
    autobackup: Sequence[str],
    log: Callable[[str], None],
    on_start: Callable[[subprocess.Popen[bytes]], None] = lambda _: None,
    *,
    has_backups: bool = True,
) -> NoReturn:
    """Run the command line `autobackup` as the systemd timer would.

    It runs in a child process, so that neither a crash nor a hung storage ends the schedule.
    """
    if has_backups:
        log("Backups run daily at 03:00 UTC. A failed or missed backup is made again.")
    else:
        log("A restore from the archive is rehearsed weekly at 03:00 UTC.")
    options = BACKUP_OPTIONS if has_backups else REHEARSAL_OPTIONS
    interval_s = HOUR_S if has_backups else DAY_S
    while True:
        delay_s = random.uniform(1, RANDOM_DELAY_MAX_S)  # noqa: S311
        time.sleep((DAILY_OFFSET_S - wall_time()) % interval_s + delay_s)
        # The command reports its own errors, and the next run makes up for them.
        with subprocess.Popen([*autobackup, *options]) as process:  # noqa: S603
            on_start(process)
            try:
                process.wait(TIMEOUT_S)
            except subprocess.TimeoutExpired:
                hours = TIMEOUT_S // HOUR_S
                log(f"The backup was stopped after {hours} hours, and will be made again.")
            finally:
                process.kill()
