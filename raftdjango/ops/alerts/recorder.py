"""Run the site's checks at their intervals, and record the results for the raftnode."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.conf import get_settings, group_of
from raftdjango.node.status.site_checks import STALE_AFTER_S, write_record
from raftdjango.ops.health.checks import Cost, Scope, list_checks
from raftdjango.ops.health.verdict import NOTE_KINDS
from raftdjango.ops.parallel import start_threads

if TYPE_CHECKING:
    from concurrent.futures import Future

    from raftdjango.node.problems import Problem
    from raftdjango.ops.health.checks import Check
    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

INTERVAL_MIN_S = 10.0
INTERVAL_MAX_S = 60.0


class Probe:
    """Runs one check repeatedly, and keeps its latest result."""

    def __init__(self, check: Check) -> None:
        self.check = check
        self.findings: Findings = None
        self.found_at = -math.inf
        """The time at which the run that produced `findings` started."""
        self.confirmed: list[Problem] = []
        """The findings, if the previous run also had some. This hides a routine restart."""
        self._interval_s = min(
            max(get_settings().alert_after_s / 3, INTERVAL_MIN_S), INTERVAL_MAX_S
        )
        self._started_at = -math.inf
        self._run: Future[Findings] | None = None

    def update(self, site: SiteView, now: float) -> None:
        """Run the check if it is due. This never waits for a slow check."""
        check = self.check
        if check.scope is Scope.EACH_MACHINE and check.target not in site.running_machines:
            # The cluster's health covers a machine that is down.
            self._run = None
            self._set_result(None, now)
        elif check.cost < Cost.SLOW:
            self._set_result(check.run(site), now)
        else:
            self._update_in_background(site, now)

    def _update_in_background(self, site: SiteView, now: float) -> None:
        elapsed_s = now - self._started_at
        if self._run and self._run.done():
            self._set_result(self._run.result(), self._started_at)
            self._run = None
        elif self._run and elapsed_s >= STALE_AFTER_S:
            self._set_result([self.check.describe_failure("It has timed out.")], now)
        # An operator who is fixing a problem wants to see the effect soon.
        interval_s = INTERVAL_MIN_S if self.findings else self._interval_s
        if self._run is None and elapsed_s >= interval_s:
            self._started_at = now
            (self._run,) = start_threads(self._run_in_thread, [site])

    def _run_in_thread(self, site: SiteView) -> Findings:
        try:
            return self.check.run(site)
        finally:
            connections.close_all()

    def _set_result(self, findings: Findings, started_at: float) -> None:
        if findings:
            findings = [problem for problem in findings if problem.kind not in NOTE_KINDS]
        self.confirmed = findings if findings and self.findings else []
        self.findings = findings
        self.found_at = started_at


class Recorder:
    """Runs all checks. The results are stored in the directory of the database `alias`."""

    def __init__(self, alias: str) -> None:
        self.probes = {check.key: Probe(check) for check in list_checks()}
        self._directory = get_settings().group_dir(group_of(alias))
        self._written: dict[str, list[Problem]] = {}
        self._written_at = -math.inf

    def run_checks(self, site: SiteView, now: float) -> None:
        """Bring the results of all probes up to date."""
        for probe in self.probes.values():
            probe.update(site, now)
        connections.close_all()  # The raftnode may need to replace a database file.

    def record(self, now: float) -> None:
        """Write the results if they have changed, and regularly to show that they are current."""
        is_unconfirmed = any(item.findings and not item.confirmed for item in self.probes.values())
        if is_unconfirmed and not self._written:
            return  # A restart of the service must not erase a problem that still exists.
        results = {key: probe.confirmed for key, probe in self.probes.items()}
        if results != self._written or now - self._written_at >= INTERVAL_MAX_S:
            with suppress(OSError):  # If the error persists, the raftnode reports stale results.
                write_record(self._directory, results)
                self._written = results
                self._written_at = now
