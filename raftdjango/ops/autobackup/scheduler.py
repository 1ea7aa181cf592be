"""`autobackup --schedule`, which replaces systemd's two backup timers in a container.

Each backup runs in a child process, so that neither a crash nor a hung storage ends the schedule.
"""

from __future__ import annotations

import math
import random
import subprocess
import time
from typing import TYPE_CHECKING, NoReturn

from raftdjango.machine.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

HOUR_S = 3600
DAY_S = 24 * HOUR_S
DAILY_OFFSET_S = 3 * HOUR_S
RETRY_OFFSET_S = HOUR_S // 2
RANDOM_DELAY_MAX_S = 120
"""The delay prevents a machine whose backups fail from being the first every time."""
REHEARSAL_OPTIONS = ("--rehearse", "--if-due")
"""The options of the daily run on a site that has an archive, but no daily backups."""
TIMEOUT_S = 12 * HOUR_S
"""A backup that hangs must be stopped, because its lock blocks the other machines' backups."""


def run_forever(
    command: Sequence[str],
    log: Callable[[str], None],
    on_start: Callable[[subprocess.Popen[bytes]], None] = lambda _: None,
    *,
    has_backups: bool = True,
) -> NoReturn:
    """Run the backup command daily, and run it with `--retry` hourly.

    If the site has only an archive, the daily run merely rehearses a restore when that is due.
    """
    if has_backups:
        log("Backups run daily at 03:00 UTC. A failed or missed backup is retried hourly.")
    else:
        log("A restore from the archive is rehearsed weekly at 03:00 UTC.")
        command = [*command, *REHEARSAL_OPTIONS]
    while True:
        now = wall_time()
        until_daily_s = (DAILY_OFFSET_S - now) % DAY_S
        until_retry_s = (RETRY_OFFSET_S - now) % HOUR_S if has_backups else math.inf
        delay_s = random.uniform(1, RANDOM_DELAY_MAX_S)  # noqa: S311
        time.sleep(min(until_daily_s, until_retry_s) + delay_s)
        options = [] if until_daily_s < until_retry_s else ["--retry"]
        # The command reports its own errors, and the next retry makes up for them.
        with subprocess.Popen([*command, *options]) as process:  # noqa: S603
            on_start(process)
            try:
                process.wait(TIMEOUT_S)
            except subprocess.TimeoutExpired:
                hours = TIMEOUT_S // HOUR_S
                log(f"The backup was stopped after {hours} hours, and will be retried.")
            finally:
                process.kill()
