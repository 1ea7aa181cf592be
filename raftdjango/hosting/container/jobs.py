"""Start the declared jobs when they are due, as systemd's timers do on a server.

Every container starts `raftonce`, which lets only one of them run the job.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING

from django.utils import timezone

from raftdjango.conf import get_settings
from raftdjango.formats.data_dir import layout
from raftdjango.hosting.container.supervisor import Process, describe_exit, log
from raftdjango.ops.cron.jobs import NOT_RUN_EXIT_STATUS
from raftdjango.ops.cron.schedule import Schedule
from raftdjango.utils.files import durable
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from raftdjango.hosting.container.supervisor import Service

RETRY_DELAY_S = 30.0


class Timer:
    """Runs one job. It also catches up on a run that fell due while no container was running."""

    def __init__(self, name: str, schedule: str, service: Service) -> None:
        self._name = f"job {name}"
        self._schedule = Schedule.parse(schedule)
        self._timing = f"{' '.join(schedule.split())} {timezone.get_default_timezone_name()}"
        self._service = service
        self._file = get_settings().data_dir / layout.JOB_STAMP.format(name)
        self._retry_at = 0.0
        self._minute = self._due = self._started_for = 0.0
        self.process: Process | None = None
        self._handled = self._read()
        if not self._handled:
            # A new schedule waits for its time. So does a restored site, whose job may have run.
            self._record(self._last_due())

    def idle_time_s(self) -> float:
        """Return for how long `update()` has nothing to do."""
        until_next_minute_s = 60 - wall_time() % 60
        return 0 if self.process or self._last_due() > self._handled else until_next_minute_s

    def skip_until(self, moment: float) -> None:
        """Don't catch up on a run that fell due before this time."""
        self._handled = max(self._handled, moment)

    def update(self, *, may_start: bool) -> None:
        """Start the job if it is due. Without `may_start`, only let a running job finish."""
        if self.process:
            if not may_start:
                self.process.stop()
            if (status := self.process.poll()) is not None:
                self._finish(status)
        elif may_start and self._last_due() > self._handled and time.monotonic() >= self._retry_at:
            self._start()

    def _last_due(self) -> float:
        now = wall_time()
        if now // 60 != self._minute:
            self._minute = now // 60
            self._due = self._schedule.last_due(now, timezone.get_default_timezone())
        return self._due

    def _start(self) -> None:
        self._started_for = self._due
        try:
            self.process = Process(self._name, self._service)
        except OSError as error:
            log(f"{self._name} could not be started ({error}).")
            self._finish(NOT_RUN_EXIT_STATUS)

    def _finish(self, status: int) -> None:
        self.process = None
        if status == NOT_RUN_EXIT_STATUS:
            self._retry_at = time.monotonic() + RETRY_DELAY_S
            return
        if status:
            log(f"{self._name} {describe_exit(status)}.")
        self._record(self._started_for)

    def _read(self) -> float:
        """Return the last due time that was handled, or 0 unless it was under this schedule."""
        with suppress(OSError, ValueError):
            due, timing = self._file.read_text(encoding="utf-8").splitlines()
            if timing == self._timing:
                return float(due)
        return 0.0

    def _record(self, due: float) -> None:
        self._handled = due
        with suppress(OSError):  # At worst, the next container asks whether the job has run.
            durable.write_atomically(self._file, f"{due:.0f}\n{self._timing}\n")
