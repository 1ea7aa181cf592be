"""The topics of the emails: what is observed about each, and how its reports are stored.

A report is an event in the audit trail of the first replicated database. The raftnodes exchange the
audit trail even without a majority, and pass it on to a machine that joins. The event's key is

    RANDOM-DIGEST-DIGEST.WORD.WORD

where the digests identify the reported problems, and the words give the state. Each check has its
own kind of event, so a release that does not know a check leaves its reports alone. Only the
cluster and the backups share an event. `docs/internals/formats.md` lists the kinds and the words.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple
from uuid import uuid4

from raftdjango.conf import get_settings
from raftdjango.formats.wire.status import Health, MemberState
from raftdjango.node.problems import ProblemKind, Severity
from raftdjango.node.status.audit_trail.files import Event, new_event
from raftdjango.ops.alerts.policy import OK, News, Observation, Policy, Report
from raftdjango.ops.alerts.recorder import INTERVAL_MIN_S
from raftdjango.ops.health.checks import Scope

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.ops.alerts.policy import Schedule
    from raftdjango.ops.alerts.recorder import Probe
    from raftdjango.ops.health.site_view import SiteView

CLUSTER_EVENT = "alert"
UNHEALTHY = "unhealthy"
NO_WRITES = "no-writes"
BACKUP_OVERDUE = "backup-overdue"
CLUSTER_WORDS = {NO_WRITES: {NO_WRITES, UNHEALTHY}, UNHEALTHY: {UNHEALTHY}, OK: set()}
"""The words that are stored for each state of the cluster, worst first."""
STORED_STATES = {
    ProblemKind.UNRESPONSIVE_PROXY: "unreachable",
    ProblemKind.INVALID_CERTIFICATE: "invalid-certificate",
    ProblemKind.OVERDUE_RENEWAL: "renewal-overdue",
    ProblemKind.OVERDUE_BACKUP: BACKUP_OVERDUE,
}
"""The names of these problems in stored events. Any other problem is stored under its code."""
URGENT_STATES = {
    ProblemKind.AUTOMATIC_RESTORE.code,
    ProblemKind.MAINTENANCE.code,
    ProblemKind.OUTDATED_VOLUME.code,
    ProblemKind.UNCONFIRMED_VOLUME.code,
}
RECOVERING_KINDS = (ProblemKind.BEHIND, ProblemKind.BEING_ADDED)
"""A recovering machine has these problems briefly, so they cause no further alert."""


class Poll(NamedTuple):
    """What one poll of the alert service has found out."""

    site: SiteView
    time: float
    has_raftnode: bool


class Topic(ABC):
    """Something that the administrators get emails about."""

    policy: Policy

    def __init__(self, event_kind: str, event_node: str) -> None:
        self._event_kind = event_kind
        self._event_node = event_node
        self._event = Event()
        """The newest known report. It is kept in memory too, because the disk may be full."""
        self.state = OK

    def read_events(self, events: Iterable[Event]) -> None:
        """Take note of the newest report about this topic."""
        candidates = [self._event, *filter(self._is_report, events)]
        self._event = max(candidates, key=lambda event: (event.time, event.key))

    def find_news(self, poll: Poll, wall_time: float) -> News | None:
        """Return what this machine must report about the topic now."""
        seen = self._observe(poll)
        self.state = seen.state if seen else OK
        self.policy.update(seen, self._decode())
        return self.policy.decide(wall_time)

    def conclude(self, text: str, wall_time: float, *, was_sent: bool) -> Event:
        """Return the event that tells the other machines that the news has been reported."""
        report = self.policy.conclude(wall_time, was_sent=was_sent)
        digests, words = self._encode(report)
        key = ".".join(["-".join([uuid4().hex, *sorted(digests)]), *words])
        return new_event(self._event_kind, self._event_node, text, key=key, at=report.time)

    @property
    def _digests(self) -> frozenset[str]:
        return frozenset(self._event.key.partition(".")[0].split("-")[1:])

    @property
    def _words(self) -> set[str]:
        return set(self._event.key.split(".")[1:])

    def _is_report(self, event: Event) -> bool:
        return event.kind == self._event_kind

    @abstractmethod
    def _observe(self, poll: Poll) -> Observation | None:
        """Return None if this machine cannot tell at present."""

    @abstractmethod
    def _decode(self) -> Report:
        """Return the report in the newest event."""

    @abstractmethod
    def _encode(self, report: Report) -> tuple[frozenset[str], list[str]]:
        """Return the digests and the words for the key of an event."""


class ClusterTopic(Topic):
    """The health of the databases."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(CLUSTER_EVENT, get_settings().node_id)
        self.policy = Policy(schedule, list(CLUSTER_WORDS), is_shared=True)

    def _observe(self, poll: Poll) -> Observation:
        site = poll.site
        if site.state == Health.HEALTHY:
            return Observation(poll.time, OK, can_publish=poll.has_raftnode)
        state = UNHEALTHY
        causes = _find_affected_machines(site)
        if site.state in {Health.READ_ONLY, Health.DOWN}:
            state = NO_WRITES
            causes |= {NO_WRITES}
        problems = _identify_problems(site)
        return Observation(poll.time, state, causes, problems, can_publish=poll.has_raftnode)

    def _decode(self) -> Report:
        state = next(state for state, words in CLUSTER_WORDS.items() if words <= self._words)
        return Report(self._event.time, state, self._digests)

    def _encode(self, report: Report) -> tuple[frozenset[str], list[str]]:
        kept_words = self._words & {BACKUP_OVERDUE}
        return report.problems, sorted(CLUSTER_WORDS[report.state] | kept_words)


class CheckTopic(Topic):
    """The results of one check for one target."""

    def __init__(self, probe: Probe, schedule: Schedule) -> None:
        self.probe = probe
        check = probe.check
        self._scope = check.scope
        self._node = get_settings().node_id
        is_about_site = check.scope is Scope.SITE
        kind = f"{check.name}-alert"
        if is_about_site and check.target:
            # The audit trail limits the events of each kind, so one job could displace another's.
            kind += f"-{check.target}"
        super().__init__(kind, self._node if is_about_site else check.target)
        self._subjects = {_state_of(kind): subject for kind, subject in check.alerts.items()}
        self.policy = Policy(
            schedule,
            [*self._subjects, OK],
            is_shared=check.scope is not Scope.THIS_MACHINE,
            # Require two probes. By the second, a machine that has died is known to be down.
            delay_min_s=INTERVAL_MIN_S if check.scope is Scope.EACH_MACHINE else 0,
        )
        if check.recovery:
            self._subjects[OK] = check.recovery

    @property
    def subject(self) -> str:
        """The template for the subject of an email about the current state."""
        return self._subjects[self.state]

    @property
    def group(self) -> str:
        """Topics in the same group, such as several proxies, share one email."""
        return f"{self._event_kind}.{self.state}"

    def _observe(self, poll: Poll) -> Observation | None:
        findings = self.probe.findings
        # Without its raftnode, this machine cannot learn what the others have reported.
        running = poll.site.running_machines if poll.has_raftnode else set()
        is_target_down = self._scope is Scope.EACH_MACHINE and self._event_node not in running
        if findings is None or is_target_down or not (state := self._find_state()):
            return None
        return Observation(
            self.probe.found_at,
            state,
            causes=frozenset({state} - {OK}),
            problems=frozenset(
                _digest(item.code, item.subject) for item in findings if item.subject
            ),
            is_urgent=state in URGENT_STATES,
            can_publish=poll.has_raftnode,
            peers=running - {self._node},
        )

    def _find_state(self) -> str | None:
        """Return the worst state that was found, or None if that state has no email."""
        states = {_state_of(problem.kind) for problem in self.probe.findings or []} or {OK}
        return next((state for state in self._subjects if state in states), None)

    def _is_report(self, event: Event) -> bool:
        is_about_target = self._scope is Scope.SITE or event.node == self._event_node
        # A later release may have more states.
        is_known = _split_words(event)[0] in self._subjects
        return super()._is_report(event) and is_about_target and is_known

    def _decode(self) -> Report:
        state, reporter = _split_words(self._event)
        return Report(self._event.time, state or OK, self._digests, reporter)

    def _encode(self, report: Report) -> tuple[frozenset[str], list[str]]:
        reporters = [self._node] if self._scope is Scope.EACH_MACHINE else []
        return report.problems, [report.state, *reporters]


class BackupTopic(CheckTopic):
    """The age of the backups, whose state is one word in the cluster's event."""

    def __init__(self, probe: Probe, schedule: Schedule) -> None:
        super().__init__(probe, schedule)
        self._event_kind = CLUSTER_EVENT

    def _is_report(self, event: Event) -> bool:
        return event.kind == CLUSTER_EVENT

    def _decode(self) -> Report:
        return Report(self._event.time, BACKUP_OVERDUE if BACKUP_OVERDUE in self._words else OK)

    def _encode(self, report: Report) -> tuple[frozenset[str], list[str]]:
        words = (self._words - {BACKUP_OVERDUE}) | ({report.state} - {OK})
        return self._digests, sorted(words)


def list_check_topics(probes: Iterable[Probe], schedule: Schedule) -> list[CheckTopic]:
    """Return a topic for each probe whose check has emails."""
    return [
        (BackupTopic if probe.check.name == "backup" else CheckTopic)(probe, schedule)
        for probe in probes
        if probe.check.alerts
    ]


def _split_words(event: Event) -> tuple[str, str]:
    """Return the state and the reporter in a check's event. A machine's name may have periods."""
    state, _, reporter = event.key.partition(".")[2].partition(".")
    return state, reporter


def _state_of(kind: ProblemKind) -> str:
    return STORED_STATES.get(kind, kind.code)


def _digest(code: str, target: str) -> str:
    """Identify a problem by its code and by what it affects, because its text has numbers."""
    return sha256(f"{code} {target}".encode(errors="backslashreplace")).hexdigest()[:6]


def _find_affected_machines(site: SiteView) -> frozenset[str]:
    """Return the machines with a problem. An empty string stands for the cluster as a whole."""
    absent = [item.row["id"] for item in site.machines if item.row["state"] != MemberState.UP]
    return frozenset([*absent, *(problem.machine or "" for problem in site.problems)])


def _identify_problems(site: SiteView) -> frozenset[str]:
    """Return the digests of the problems that are worth an email while the cluster is degraded."""
    # Without a majority, the list of problems does not repeat which machines are down.
    down = [item.row["id"] for item in site.machines if item.row["state"] == MemberState.DOWN]
    digests = {_digest(ProblemKind.DOWN.code, name) for name in down}
    for problem in site.problems:
        if problem.severity < Severity.NOTICE and problem.kind not in RECOVERING_KINDS:
            machine = None if problem.kind.row.is_cluster_wide else problem.machine
            digests.add(_digest(problem.code, machine or ""))
    return frozenset(digests)
