"""Probe the proxies in the background, and track which of their changes are due for an email.

Each report is a `proxy-alert` event about one machine. The reports are not part of the `alert`
events, because release 0.5 drops the conditions that it does not know when it writes such an event.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import urlsplit
from uuid import uuid4

from raftdjango.conf import get_settings
from raftdjango.hosting.deploy.config import Config, read_deploy_setting
from raftdjango.node.status.audit_trail.files import new_event, wall_time
from raftdjango.ops.alerts.proxy_policy import Report, needs_email
from raftdjango.ops.alerts.proxy_probes import Finding, State, Target, probe
from raftdjango.ops.parallel import start_threads

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from concurrent.futures import Future

    from raftdjango.node.status.audit_trail.files import Event

EVENT_KIND = "proxy-alert"
PROBE_INTERVAL_MIN_S = 10.0
PROBE_INTERVAL_MAX_S = 60.0


def find_targets() -> list[Target]:
    """Return the proxies that this machine watches. Raise `OperationAborted` for bad settings."""
    settings = get_settings()
    deploy = read_deploy_setting()
    domains = deploy.get("DOMAINS", [])
    targets = []
    for node, url in settings.nodes.items():
        host = urlsplit(url).hostname or ""
        if domains:
            targets.append(Target(node, host, domains))
        elif "BALANCER" in deploy and node == settings.node_id:
            targets.append(Target(node, host, [], local_port=deploy.get("PORT", Config.port)))
    return targets


@dataclass
class _Change:
    """A series of consecutive probes that all called for the same kind of email."""

    is_recovery: bool
    first_seen: float
    duration_s: float = 0.0


class ProxyWatch:
    """This machine's view of one machine's proxy."""

    def __init__(self, target: Target) -> None:
        self.target = target
        self.findings: list[Finding] = []
        settings = get_settings()
        self._observer = settings.node_id
        # Require at least two probes. By the second, a machine that has died is known to be down.
        self._delay_s = max(settings.alert_after_s, PROBE_INTERVAL_MIN_S)
        self._interval_s = min(max(self._delay_s / 3, PROBE_INTERVAL_MIN_S), PROBE_INTERVAL_MAX_S)
        self._probe: Future[list[Finding]] | None = None
        self._probed_at = float("-inf")
        self._change: _Change | None = None
        self._report = Report()
        """The newest known report. It is kept in memory too, because the disk may be full."""

    @property
    def state(self) -> State:
        """The worst state that the latest probe found."""
        states = [finding.state for finding in self.findings]
        return max(states, key=lambda state: state.severity, default=State.OK)

    @property
    def is_quiet(self) -> bool:
        """Whether there is no change to report."""
        return self._change is None

    @property
    def is_due(self) -> bool:
        """Whether an email about the current state should be sent."""
        return self._change is not None and self._change.duration_s >= self._delay_s

    def update(self, events: Iterable[Event], running: Collection[str], now: float) -> None:
        """Collect the result of a probe, and start another probe if necessary. Never blocks."""
        self._read_reports(events)
        if self.target.node not in running:
            # The cluster's alert covers this machine. Its proxy has neither failed nor recovered.
            self._probe = None
            self._change = None
            return
        if self._probe and self._probe.done():
            self.findings = self._probe.result()
            self._probe = None
            self._track_change(running)
        if self._probe is None and now - self._probed_at >= self._interval_s:
            self._probed_at = now
            (self._probe,) = start_threads(probe, [self.target])

    def mark_reported(self, text: str) -> Event:
        """Note that an email was sent, and return the event that tells the other machines."""
        key = f"{uuid4().hex}.{self.state}.{self._observer}"
        # The event must be the newest, even if the previous event was stamped by a fast clock.
        event_time = max(wall_time(), self._report.time + 0.001)
        event = new_event(EVENT_KIND, self.target.node, text, key=key, at=event_time)
        self._read_reports([event])
        return event

    def _read_reports(self, events: Iterable[Event]) -> None:
        reports = [self._report]
        for event in events:
            if event.kind == EVENT_KIND and event.node == self.target.node:
                with suppress(ValueError):  # A later release may have more states.
                    _, state, reporter = event.key.split(".", 2)
                    reports.append(Report(event.time, State(state), reporter))
        if max(reports) != self._report:
            self._report = max(reports)
            self._change = None

    def _track_change(self, running: Collection[str]) -> None:
        is_recovery = self.state is State.OK
        if not needs_email(
            self.state,
            self._report,
            observer=self._observer,
            running=running,
            wall_time=wall_time(),
        ):
            self._change = None
        elif self._change and self._change.is_recovery == is_recovery:
            self._change.duration_s = self._probed_at - self._change.first_seen
        else:
            self._change = _Change(is_recovery, first_seen=self._probed_at)
