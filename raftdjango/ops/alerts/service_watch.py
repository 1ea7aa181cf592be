"""Track which problems of the web server, Celery and the jobs are due for an email.

Each machine reports its own web server. All machines see the same queues and job runs, so they
share the reports about those. Like the reports about proxies, all of these reports have their own
kinds of event.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import uuid4

from raftdjango.conf import get_settings
from raftdjango.node.problems import ProblemKind
from raftdjango.node.status.audit_trail.files import new_event, wall_time
from raftdjango.ops.alerts.messages import Email, describe_problems
from raftdjango.ops.alerts.policy import RECOVERY_DELAY_MAX_S, REMINDER_AFTER_S

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.node.problems import Problem
    from raftdjango.node.status.audit_trail.files import Event
    from raftdjango.ops.health.services import Findings

WEB_EVENT = "web-alert"
RELEASE_EVENT = "release-alert"
TASK_EVENT = "task-alert"
JOB_EVENT = "job-alert"
REHEARSAL_EVENT = "rehearsal-alert"
OK = "ok"
SUBJECTS = {
    ProblemKind.MAINTENANCE.code: "A deploy has left the maintenance page on {node}",
    ProblemKind.CUTOVER.code: "A deploy is still showing the maintenance page on {node}",
    ProblemKind.WEB_SERVER.code: "The web server is not running on {node}",
    ProblemKind.UNFIT_RELEASE.code: "The release on {node} does not fit the data",
    ProblemKind.OUTDATED_RELEASE.code: "{node} has missed a deploy",
    ProblemKind.UNTAKEN_TASKS.code: "No worker is taking tasks",
    ProblemKind.FAILED_JOB.code: "The job {job} has failed",
    ProblemKind.FAILED_REHEARSAL.code: "The restore rehearsal has failed",
}
RECOVERY_SUBJECTS = {
    WEB_EVENT: "The web server has recovered on {node}",
    RELEASE_EVENT: "The release on {node} fits the data again",
    TASK_EVENT: "Tasks are no longer waiting for a worker",
    JOB_EVENT: "The job {job} has succeeded again",
    REHEARSAL_EVENT: "The restore rehearsal is no longer failing",
}


class ServiceWatch:
    """This machine's view of the service, job or other subject that `event_kind` selects."""

    def __init__(self, event_kind: str, job: str = "") -> None:
        self._recovery_subject = RECOVERY_SUBJECTS[event_kind]
        # The audit trail limits the events of each kind, so one job could displace another's.
        self._event_kind = f"{event_kind}-{job}" if job else event_kind
        self._job = job
        self._node = get_settings().node_id
        self._problems: list[Problem] = []
        self._since: float | None = None
        self._duration_s = 0.0
        """How long the checks have found the current state."""
        self._report = (0.0, OK)
        """The time and the state of the newest known report."""

    @property
    def _state(self) -> str:
        return self._problems[0].code if self._problems else OK

    @property
    def is_quiet(self) -> bool:
        """Whether there is neither a problem nor a recovery to report."""
        _, reported_state = self._report
        return self._state == reported_state == OK

    @property
    def is_urgent(self) -> bool:
        """Whether the problem is known to need an operator, so that waiting is pointless."""
        return self._state == ProblemKind.MAINTENANCE.code

    @property
    def is_due(self) -> bool:
        """Whether an email about the current state should be sent."""
        if self._since is None:
            return False
        reported_at, reported_state = self._report
        delay_s = get_settings().alert_after_s
        if self._state == OK:
            return reported_state != OK and self._duration_s >= min(delay_s, RECOVERY_DELAY_MAX_S)
        is_known = self._state == reported_state and wall_time() - reported_at < REMINDER_AFTER_S
        return not is_known and (self.is_urgent or self._duration_s >= delay_s)

    def observe(self, findings: Findings, now: float) -> None:
        """Record the result of a check."""
        if findings is None:
            self._since = None
            return
        previous_state = self._state
        self._problems = findings
        if self._since is None or self._state != previous_state:
            self._since = now
        self._duration_s = now - self._since

    def read_reports(self, events: Iterable[Event]) -> None:
        """Learn what the administrators were last told."""
        for event in events:
            is_relevant = event.kind not in {WEB_EVENT, RELEASE_EVENT} or event.node == self._node
            if event.kind == self._event_kind and is_relevant and event.time > self._report[0]:
                self._report = (event.time, event.key.partition(".")[2])
                self._since = None  # Earlier observations must not contradict a newer report.

    def compose_email(self) -> Email:
        """Compose the email about the current state."""
        subject = SUBJECTS.get(self._state, self._recovery_subject)
        paragraphs = list(describe_problems(self._problems)) or ["The problem is resolved."]
        paragraphs.append(f"This is the view from machine {self._node}.")
        return Email(subject.format(node=self._node, job=self._job), "\n\n".join(paragraphs) + "\n")

    def mark_reported(self, text: str) -> Event:
        """Note that an email was sent, and return the event that records it."""
        # The event must be the newest, even if the previous event was stamped by a fast clock.
        event_time = max(wall_time(), self._report[0] + 0.001)
        self._report = (event_time, self._state)
        key = f"{uuid4().hex}.{self._state}"
        return new_event(self._event_kind, self._node, text, key=key, at=event_time)
