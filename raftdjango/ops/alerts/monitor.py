"""Observe the site, send the emails that `policy.py` calls for, and record them.

The set of reported conditions is stored in the audit trail of the first replicated database, as the
key of the newest `alert` event. The raftnodes exchange the audit trail even without a majority, and
pass it on to a machine that joins. A machine whose raftnode is down reads the newest event from
another member's status instead.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING
from uuid import uuid4

from raftdjango.conf import get_settings, group_of, is_cache_only, replicated_aliases
from raftdjango.node.status.audit_trail.files import new_event, submit_event, wall_time
from raftdjango.node.status.summary import down_health
from raftdjango.ops.alerts.mail import send_to_admins
from raftdjango.ops.alerts.messages import Email, compose_alert, compose_recovery
from raftdjango.ops.alerts.policy import (
    Action,
    Condition,
    Observation,
    ObservationHistory,
    Schedule,
    decide,
)
from raftdjango.ops.alerts.proxy_messages import compose_proxy_email
from raftdjango.ops.alerts.proxy_probes import State
from raftdjango.ops.alerts.proxy_watch import ProxyWatch, find_targets
from raftdjango.ops.alerts.service_watch import (
    JOB_EVENT,
    REHEARSAL_EVENT,
    RELEASE_EVENT,
    TASK_EVENT,
    WEB_EVENT,
    ServiceWatch,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import read_audit_trail
from raftdjango.ops.health.overview import Overview, get_overview, run_concurrently
from raftdjango.ops.health.services import (
    check_job,
    check_rehearsals,
    check_release,
    check_tasks,
    check_web_server,
    declared_jobs,
)
from raftdjango.ops.health.site_view import build_site_view, without_rehearsals
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.status.audit_trail.files import Event
    from raftdjango.ops.alerts.policy import Decision
    from raftdjango.ops.health.site_view import SiteView
    from raftdjango.wire.status import AlertStatus, Status

BACKUP_AGE_MAX_S = 26 * 3600
"""The age at which a daily backup is overdue. This allows two hours for the backup to finish."""
TASK_CHECK_INTERVAL_S = 30
"""Counting a long queue is too slow to repeat at every poll."""
BACKUPS_EXPECTED = "backups-expected"
"""The kind and key of the event that records when `BACKUPS` was first seen to be set."""


class Monitor:
    """The alert service of one machine. `log` is called with a line for the service's log."""

    def __init__(self, log: Callable[[str], None]) -> None:
        settings = get_settings()
        machines = sorted({*settings.nodes, settings.node_id})
        self.schedule = Schedule(
            alert_after_s=settings.alert_after_s,
            position=machines.index(settings.node_id),
            machine_count=len(machines),
        )
        self._log = log
        self._alias = replicated_aliases()[0]
        self._history = ObservationHistory()
        self._last_alert: AlertStatus = {"time": 0.0, "key": ""}
        """The newest known event. It is kept in memory too, because the disk may be full."""
        self._web_server = ServiceWatch(WEB_EVENT)
        self._release = ServiceWatch(RELEASE_EVENT)
        self._tasks = ServiceWatch(TASK_EVENT)
        self._rehearsals = ServiceWatch(REHEARSAL_EVENT)
        self._jobs = {job: ServiceWatch(JOB_EVENT, job) for job in declared_jobs()}
        self._next_task_check_at = 0.0
        self._proxies: list[ProxyWatch] = []
        try:
            self._proxies = [ProxyWatch(target) for target in find_targets()]
        except OperationAborted as error:
            log(f"{error} The proxies are not monitored until you correct the setting.")

    @property
    def poll_interval_s(self) -> float:
        """The time until the next poll. A machine with something to report must not miss a turn."""
        watches: list[ServiceWatch | ProxyWatch] = [*self._services, *self._proxies]
        is_healthy = not self._history.present_since and not self._reported
        if is_healthy and all(watch.is_quiet for watch in watches):
            return self.schedule.quiet_poll_interval_s
        return self.schedule.poll_interval_s

    @property
    def _services(self) -> list[ServiceWatch]:
        watches = [self._web_server, self._release, self._tasks, self._rehearsals]
        return [*watches, *self._jobs.values()]

    @property
    def _reported(self) -> frozenset[Condition]:
        words = self._last_alert["key"].split(".")
        return frozenset(condition for condition in Condition if condition in words)

    def poll(self) -> None:
        """Observe the site once, and send an email if one is due."""
        overviews = run_concurrently((_fetch_overview, alias) for alias in replicated_aliases())
        site = build_site_view(overviews)
        self._poll_cluster(without_rehearsals(site), overviews)
        if self._proxies:
            # Without its raftnode, this machine cannot learn what the others have reported.
            self._poll_proxies(_running_machines(site) if overviews[0].is_local else set())
        self._poll_services(site)

    def _poll_services(self, site: SiteView) -> None:
        self._web_server.observe(check_web_server(), time.monotonic())
        self._release.observe(check_release(site), time.monotonic())
        self._rehearsals.observe(check_rehearsals(site), time.monotonic())
        events = read_audit_trail(self._alias)
        for watch in self._services:
            watch.read_reports(events)
            if watch.is_due and (watch.is_urgent or self.schedule.may_act(wall_time())):
                self._report_service(watch)
        # This check comes last, because it may take up the rest of this machine's turn.
        if time.monotonic() >= self._next_task_check_at:
            self._next_task_check_at = time.monotonic() + TASK_CHECK_INTERVAL_S
            try:
                self._tasks.observe(check_tasks(site), time.monotonic())
                for job, watch in self._jobs.items():
                    watch.observe(check_job(site, job), time.monotonic())
            except Exception as error:  # A service that exits alerts nobody.
                self._log(f"The task queues or the jobs could not be checked: {error!r}.")

    def _report_service(self, watch: ServiceWatch) -> None:
        email = watch.compose_email()
        if self._send(email):
            text = f"An email was sent to ADMINS: {email.subject}."
            _submit(self._alias, watch.mark_reported(text))
            self._log(text)

    def _poll_cluster(self, site: SiteView, overviews: list[Overview]) -> None:
        overdue_backups = _find_overdue_backups(overviews)
        now = time.monotonic()
        observation = _observe(site, overdue_backups, can_publish=overviews[0].is_local)
        self._history = self._history.after_observing(observation, now)
        reported = self._read_reported(overviews[0])
        decision = decide(
            self._history,
            reported,
            self.schedule,
            now=now,
            wall_time=wall_time(),
            reported_at=self._last_alert["time"],
        )
        if decision is None:
            return
        if decision.action is Action.RECORD_ONLY:
            self._publish(decision, "Writes work again.")
            return

        if decision.action is Action.ALERT:
            email = compose_alert(site, overdue_backups)
        else:
            email = compose_recovery(site, overdue_backups, resolved=reported - decision.reported)
        if not self._send(email):
            return
        if decision.action is Action.ALERT:
            self._history = self._history.after_sending_alert()
        self._publish(decision, f"An email was sent to ADMINS: {email.subject}.")

    def _poll_proxies(self, running: set[str]) -> None:
        events = read_audit_trail(self._alias)
        for watch in self._proxies:
            watch.update(events, running, time.monotonic())
        for state in reversed(State):
            due = [watch for watch in self._proxies if watch.is_due and watch.state is state]
            if due and self.schedule.may_act(wall_time()):
                self._report_proxies(state, due)

    def _report_proxies(self, state: State, watches: list[ProxyWatch]) -> None:
        email = compose_proxy_email(state, {watch.target.node: watch.findings for watch in watches})
        if self._send(email):
            text = f"An email was sent to ADMINS: {email.subject}."
            for watch in watches:
                _submit(self._alias, watch.mark_reported(text))
            self._log(text)

    def _send(self, email: Email) -> bool:
        try:
            send_to_admins(email.subject, email.body)
        except OperationAborted as error:
            self._log(f"{error} This machine will try again, unless another machine sends it.")
            return False
        return True

    def _read_reported(self, overview: Overview) -> frozenset[Condition]:
        alerts = [self._last_alert]
        if alert := overview.status.get("last_alert"):
            alerts.append(alert)
        events = [event for event in read_audit_trail(self._alias) if event.kind == "alert"]
        alerts.extend({"time": event.time, "key": event.key} for event in events)
        self._last_alert = max(alerts, key=lambda alert: (alert["time"], alert["key"]))
        return self._reported

    def _publish(self, decision: Decision, text: str) -> None:
        key = ".".join([uuid4().hex, *sorted(decision.reported)])
        # The event must be the newest, even if the previous event was stamped by a fast clock.
        event_time = max(wall_time(), self._last_alert["time"] + 0.001)
        self._last_alert = {"time": event_time, "key": key}
        node = get_settings().node_id
        _submit(self._alias, new_event("alert", node, text, key=key, at=event_time))
        self._log(text)


def _fetch_overview(alias: str) -> Overview:
    try:
        return get_overview(alias)
    except Exception as error:  # Report the error, because a service that exits alerts nobody.
        problem = f"The status of database {alias} could not be read: {error!r}."
        status: Status = {"members": [], "health": down_health(problem)}
        return Overview(alias, status, source=None, local_problem=problem)


def _running_machines(site: SiteView) -> set[str]:
    silent = {MemberState.DOWN, MemberState.UNKNOWN}
    return {machine.row["id"] for machine in site.machines if machine.row["state"] not in silent}


def _observe(
    site: SiteView, overdue_backups: dict[str, float | None], *, can_publish: bool
) -> Observation:
    conditions = set()
    affected_machines = set()
    if site.state != Health.HEALTHY:
        conditions.add(Condition.UNHEALTHY)
        affected_machines = {problem.machine or "" for problem in site.problems}
        for machine in site.machines:
            if machine.row["state"] != MemberState.UP:
                affected_machines.add(machine.row["id"])
    if site.state in {Health.READ_ONLY, Health.DOWN}:
        conditions.add(Condition.NO_WRITES)
    if overdue_backups:
        conditions.add(Condition.BACKUP_OVERDUE)
    return Observation(frozenset(conditions), frozenset(affected_machines), can_publish)


def _find_overdue_backups(overviews: list[Overview]) -> dict[str, float | None]:
    """Map each database whose backup is overdue to the time of its last backup, if there is one."""
    if not get_settings().backups:
        return {}
    overdue = {}
    for overview in overviews:
        if is_cache_only(group_of(overview.alias)):
            continue
        events = read_audit_trail(overview.alias)
        backup_times = [event.time for event in events if event.kind == "backup"]
        if last_backup := overview.status.get("last_backup"):
            backup_times.append(last_backup["time"])
        expected_since = _backups_expected_since(overview.alias, events)
        if wall_time() - max([expected_since, *backup_times]) > BACKUP_AGE_MAX_S:
            overdue[overview.alias] = max(backup_times, default=None)
    return overdue


def _backups_expected_since(alias: str, events: list[Event]) -> float:
    """Return the time from which backups are expected, and record it if it is not recorded yet.

    A new database has no backup until the timer first fires. The time is stored so that restarts of
    this service do not extend that grace period. The audit trail keeps the earliest such event.
    """
    for event in events:
        if event.kind == BACKUPS_EXPECTED:
            return event.time
    text = "The alert service began to expect daily backups."
    event = new_event(BACKUPS_EXPECTED, get_settings().node_id, text, key=BACKUPS_EXPECTED)
    _submit(alias, event)
    return event.time


def _submit(alias: str, event: Event) -> None:
    # Writing fails if the disk is full or if no raftnode has ever run on this machine.
    with suppress(OSError):
        submit_event(get_settings().group_dir(group_of(alias)), event)
