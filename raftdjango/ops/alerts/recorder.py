"""Run the site's checks at their intervals, and record the results for the raftnode."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, group_of
from raftdjango.node.problems import ProblemKind
from raftdjango.node.status.site_checks import (
    STALE_AFTER_S,
    RecordReader,
    parse_record,
    problems_in,
    write_record,
)
from raftdjango.ops.alerts.idling import release_connections
from raftdjango.ops.health.checks import Check, Cost, Scope, list_checks
from raftdjango.ops.health.site_health import NOTE_KINDS
from raftdjango.ops.parallel import start_threads

if TYPE_CHECKING:
    from concurrent.futures import Future

    from raftdjango.node.problems import Problem
    from raftdjango.ops.health.checks import Results
    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

INTERVAL_MIN_S = 10.0
INTERVAL_MAX_S = 60.0


class Probe:
    """Runs one check repeatedly, and keeps its latest result."""

    def __init__(self, check: Check, recorded: list[Problem]) -> None:
        self.check = check
        self.findings: Findings = None
        self.failure: Problem | None = None
        """The reason why the latest run could not finish. `findings` is None in that case."""
        self.found_at = -math.inf
        """The time at which the run that produced `findings` started."""
        self.confirmed = recorded
        """The findings, if the previous run also had some. This hides a routine restart."""
        self._present_since = -math.inf if recorded else None
        """The start of the first of the consecutive runs that have had findings."""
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
            release_connections(site)

    def _set_result(self, findings: Findings, started_at: float) -> None:
        self.failure = None
        if findings and self._is_failure(findings[0]):
            self.failure = findings[0]
            findings = None
        if findings is None:
            self.confirmed = []
        else:
            findings = [problem for problem in findings if problem.kind not in NOTE_KINDS]
            self._confirm(findings, started_at)
        self.findings = findings
        self.found_at = started_at

    def _confirm(self, findings: list[Problem], started_at: float) -> None:
        self.confirmed = []
        if not findings:
            self._present_since = None
        elif self._present_since is None:
            self._present_since = started_at
        elif started_at - self._present_since >= self.check.shown_after_s:
            self.confirmed = findings

    def _is_failure(self, problem: Problem) -> bool:
        # For the check that collects the failures of the other checks, these are ordinary findings.
        return problem.kind is ProblemKind.FAILED_CHECK and problem.kind not in self.check.alerts


class Recorder:
    """Runs all checks. The results are stored in the directory of the database `alias`."""

    def __init__(self, alias: str) -> None:
        self._directory = get_settings().group_dir(group_of(alias))
        self._written: Results = {}
        self._written_at = -math.inf
        # A restart of the service must not erase a problem before its check has run again.
        record = parse_record(RecordReader(self._directory).read())
        recorded = problems_in(record) if record else {}
        checks = [*list_checks(), self._failure_check()]
        self.probes = {check.key: Probe(check, recorded.get(check.key, [])) for check in checks}

    @property
    def latest_results(self) -> Results:
        """The latest findings of each check, including those that are not yet confirmed."""
        return {
            key: probe.findings for key, probe in self.probes.items() if probe.findings is not None
        }

    def _failure_check(self) -> Check:
        """Return the check that reports which other checks fail on this machine.

        If a failure were recorded as the result of the check that failed, another machine's result
        for that check would hide it.
        """
        return Check(
            "failure",
            self._find_failures,
            scope=Scope.THIS_MACHINE,
            alerts={ProblemKind.FAILED_CHECK: "A health check cannot be completed on {}"},
            recovery="The health checks are working again on {}",
            target=get_settings().node_id,
        )

    def _find_failures(self, site: SiteView) -> Findings:
        # A check with several targets often fails in the same way for all of them.
        return list(dict.fromkeys(item.failure for item in self.probes.values() if item.failure))

    def run_checks(self, site: SiteView, now: float) -> None:
        """Bring the results of all probes up to date."""
        for probe in self.probes.values():
            probe.update(site, now)
        release_connections(site)

    def record(self, now: float) -> None:
        """Write the results if they have changed, and regularly to show that they are current."""
        results = {key: probe.confirmed for key, probe in self.probes.items()}
        if results != self._written or now - self._written_at >= INTERVAL_MAX_S:
            with suppress(OSError):  # If the error persists, the raftnode reports stale results.
                write_record(self._directory, results)
                self._written = results
                self._written_at = now
