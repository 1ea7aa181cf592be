"""Observe the site, compose and send the emails that the policy calls for, and publish reports."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.formats.data_dir.email_markers import mark_alert_service
from raftdjango.formats.wire.status import Health
from raftdjango.node.status.audit_trail.files import Event
from raftdjango.node.status.summary import down_health
from raftdjango.ops.alerts import idling
from raftdjango.ops.alerts.heartbeat import Heartbeat
from raftdjango.ops.alerts.mail import admin_addresses, send_to_admins
from raftdjango.ops.alerts.policy import OK, News, Schedule
from raftdjango.ops.alerts.recorder import Recorder
from raftdjango.ops.alerts.topics import CLUSTER_EVENT, ClusterTopic, Poll, list_check_topics
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health import container
from raftdjango.ops.health.audit_trail import read_audit_trail, submit
from raftdjango.ops.health.backup_age import expect_backups
from raftdjango.ops.health.checks import merge_results
from raftdjango.ops.health.overview import Overview, get_overview, run_concurrently
from raftdjango.ops.health.site_view import build_site_view
from raftdjango.utils.advice import command
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.problems import Problem
    from raftdjango.ops.alerts.topics import CheckTopic, Topic
    from raftdjango.ops.health.site_view import SiteView

NOBODY_TO_ALERT = (
    "There is nobody to alert, because the ADMINS setting is empty. Add the administrators' email "
    "addresses to ADMINS."
)

SUBJECTS: dict[str, str] = {
    Health.HEALTHY: "The cluster has recovered",
    Health.DEGRADED: "The cluster is degraded",
    Health.READ_ONLY: "The cluster is unavailable",
    Health.DOWN: "The cluster is down",
}
IMPACTS: dict[str, str] = {
    Health.HEALTHY: "The cluster is healthy. Reads and writes work.",
    Health.DEGRADED: "The cluster is degraded. Reads and writes still work.",
    Health.READ_ONLY: "Writes fail, and so do the pages that need current data.",
    Health.DOWN: "No raftnode is available, so writes and most pages fail.",
}
UNKNOWN_IMPACT = "The state of some databases is unknown, because no raftnode reported it in time."


def run_forever(log: Callable[[str], None], *, sends_email: bool) -> NoReturn:
    """Run the alert service in this thread."""
    if sends_email and not admin_addresses():
        raise OperationAborted(NOBODY_TO_ALERT)
    monitor = Monitor(log, sends_email=sends_email)
    if sends_email:
        log(f"Watching the cluster. Alerts go to {', '.join(admin_addresses())}.")
    while True:
        monitor.poll()
        idling.sleep(replicated_aliases()[0], monitor.poll_interval_s)


class Monitor:
    """The alert service of one machine. `log` is called with a line for the service's log."""

    def __init__(self, log: Callable[[str], None], *, sends_email: bool = True) -> None:
        settings = get_settings()
        machines = sorted({*settings.nodes, settings.node_id})
        self.schedule = Schedule(
            alert_after_s=settings.alert_after_s,
            position=machines.index(settings.node_id),
            machine_count=len(machines),
        )
        self._log = log
        self._alias = replicated_aliases()[0]
        self._sends_email = sends_email
        self._heartbeat = Heartbeat(log)
        self._recorder = Recorder(self._alias)
        self._cluster = ClusterTopic(self.schedule)
        self._checks = list_check_topics(self._recorder.probes.values(), self.schedule)
        self._topics: list[Topic] = [self._cluster, *self._checks]

    @property
    def poll_interval_s(self) -> float:
        """The time until the next poll. A machine with something to report must not miss a turn."""
        if all(topic.policy.is_quiet for topic in self._topics):
            return self.schedule.quiet_poll_interval_s
        return self.schedule.poll_interval_s

    def poll(self) -> None:
        """Observe the site once, and send an email if one is due."""
        overviews = run_concurrently((_fetch_overview, alias) for alias in replicated_aliases())
        site = build_site_view(overviews)
        expect_backups(site)
        self._recorder.run_checks(site, time.monotonic())
        has_raftnode = overviews[0].is_local
        if has_raftnode:  # Otherwise, a recovery may be replacing the database's directory.
            self._recorder.record(time.monotonic())
        if site.state in {Health.HEALTHY, Health.DEGRADED} and not container.is_out_of_service():
            self._heartbeat.send_if_due(time.monotonic())
        if self._sends_email:
            mark_alert_service(get_settings().data_dir)
            poll = Poll(site, time.monotonic(), has_raftnode)
            self._read_reports(overviews[0])
            self._report_cluster(poll)
            self._report_checks(poll)

    def _read_reports(self, overview: Overview) -> None:
        events = [*read_audit_trail(self._alias)]
        # While the local raftnode is down, another member's status has the cluster's last report.
        if alert := overview.status.get("last_alert"):
            events.append(Event(kind=CLUSTER_EVENT, time=alert["time"], key=alert["key"]))
        for topic in self._topics:
            topic.read_events(events)

    def _report_cluster(self, poll: Poll) -> None:
        news = self._cluster.find_news(poll, wall_time())
        if news is News.IMPROVEMENT and self._cluster.state != OK:
            # This needs no email, but it is recorded so that another outage causes another alert.
            self._publish([self._cluster], "Writes work again.", was_sent=False)
        elif news:
            # The recovery of the cluster must not suggest that the site has no other problems.
            problems = merge_results(poll.site, self._recorder.latest_results)
            self._send([self._cluster], compose_cluster_email(poll.site, problems))

    def _report_checks(self, poll: Poll) -> None:
        now = wall_time()
        groups: dict[str, list[CheckTopic]] = {}
        for topic in self._checks:
            if topic.find_news(poll, now):
                groups.setdefault(topic.group, []).append(topic)
        for topics in groups.values():
            findings = {topic.probe.check.target: topic.probe.findings or [] for topic in topics}
            self._send(topics, compose_check_email(topics[0].subject, findings))
            if self.schedule.may_act(now) and not self.schedule.may_act(wall_time()):
                break  # A slow mail server has used up this machine's turn.

    def _send(self, topics: Sequence[Topic], email: Email) -> None:
        try:
            send_to_admins(email.subject, email.body)
        except OperationAborted as error:
            self._log(f"{error} This machine will try again, unless another machine sends it.")
        else:
            self._publish(topics, f"An email was sent to ADMINS: {email.subject}.", was_sent=True)

    def _publish(self, topics: Sequence[Topic], text: str, *, was_sent: bool) -> None:
        events = [topic.conclude(text, wall_time(), was_sent=was_sent) for topic in topics]
        for event in events:
            submit(self._alias, event)
        for topic in self._topics:
            topic.read_events(events)
        self._log(text)


def _fetch_overview(alias: str) -> Overview:
    try:
        return get_overview(alias)
    except Exception as error:  # Report the error, because a service that exits alerts nobody.
        problem = f"The status of database {alias} could not be read: {error!r}."
        status: Status = {"members": [], "health": down_health(problem)}
        return Overview(alias, status, source=None, local_problem=problem)


class Email(NamedTuple):
    subject: str
    body: str


def compose_cluster_email(site: SiteView, check_problems: list[Problem]) -> Email:
    """Compose an email that says what is wrong, what still works and what to do next."""
    subject = SUBJECTS.get(site.state, "The state of the cluster is unknown")
    return Email(subject, _format_body(site, check_problems))


def compose_check_email(subject: str, problems_by_target: Mapping[str, list[Problem]]) -> Email:
    """Compose an email about the targets for which a check has found the same state."""
    problems = [problem for found in problems_by_target.values() for problem in found]
    paragraphs = list(_describe_problems(problems)) or ["The problem is resolved."]
    paragraphs.append(f"This is the view from machine {get_settings().node_id}.")
    return Email(subject.format(", ".join(problems_by_target)), "\n\n".join(paragraphs) + "\n")


def _format_body(site: SiteView, check_problems: list[Problem]) -> str:
    paragraphs = [IMPACTS.get(site.state, UNKNOWN_IMPACT)]
    if len({overview.status["health"]["state"] for overview in site.databases}) > 1:
        lines = [f"  {item.alias}: {item.status['health']['state']}" for item in site.databases]
        paragraphs.append("\n".join(["Not all databases are affected equally:", *lines]))
    paragraphs.extend(_describe_problems([*site.problems, *check_problems]))
    paragraphs.append(
        f"This is the view from machine {get_settings().node_id}. Machines that cannot reach each "
        "other send separate emails, and their views may differ. For the current state, run: "
        f"{command('status')}"
    )
    return "\n\n".join(paragraphs) + "\n"


def _describe_problems(problems: Iterable[Problem]) -> Iterator[str]:
    """Yield a paragraph for each problem."""
    for problem in problems:
        lines = [f"Problem: {problem.text} {problem.scope}".rstrip()]
        if problem.next_step:
            lines.append(f"Next step: {problem.next_step}")
        lines.append(f"Documentation: {problem.help_command}")
        yield "\n".join(lines)
