"""Decide when this machine sends an email about a topic, such as the cluster or one job.

Every machine applies this policy to every topic, and no machine has a special role. The machines
share the last `Report` about each topic, which says what the administrators have been told. An
email is due when this machine's observations have differed from that report for long enough:

* The topic is in a worse state, or has a problem that no email has listed yet.
* The topic is still in trouble a day after the report, which may have gone unread.
* The topic is in a better state.

A machine publishes a report only after its email has been accepted, and never claims an email in
advance. A machine that crashes or cannot send email therefore cannot silence the others. The price
is that machines that cannot communicate each send their own email. Otherwise, these rules prevent
duplicates:

* The machines take turns by the wall clock. A machine acts only in the first half of its turn,
  which leaves the second half for the email to be sent and the report to reach the other machines.
* A machine whose raftnode is down cannot publish a report, so it lets the others go first.
* Machines can disagree for a long time, for example because of a firewall. A machine therefore does
  not repeat its own alert just because another machine has announced a recovery. If a report names
  its reporter, only the reporter may announce an improvement, unless it is down or has given up.

This module reads no clock and has no side effects.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

OK = "ok"
TURN_MIN_S = 8.0
TURN_MAX_S = 20.0
RECOVERY_DELAY_MAX_S = 60.0
REMINDER_AFTER_S = 24 * 3600
ABANDONED_AFTER_S = 2 * REMINDER_AFTER_S
PROBLEMS_MAX = 12
"""A report lists at most this many problems. After that, only the reminder lists more."""


class Observation(NamedTuple):
    """The state of a topic as one machine sees it."""

    time: float
    """The monotonic time of the observation."""
    state: str
    causes: frozenset[str] = frozenset()
    """What keeps the topic in trouble, such as the machines that are down."""
    problems: frozenset[str] = frozenset()
    """The digests of the problems that each deserve an email."""
    is_urgent: bool = False
    """Whether the state is known to need an operator, so that waiting is pointless."""
    can_publish: bool = True
    peers: Collection[str] = ()
    """The other machines that are running."""


class Report(NamedTuple):
    """What the administrators were last told about a topic."""

    time: float = 0.0
    """The Unix time of the email."""
    state: str = OK
    problems: frozenset[str] = frozenset()
    reporter: str = ""


class News(Enum):
    ALERT = auto()
    IMPROVEMENT = auto()


@dataclass(frozen=True)
class Schedule:
    """The timing of one machine's emails."""

    alert_after_s: float
    position: int
    """This machine's position in the sorted list of machines."""
    machine_count: int

    @property
    def turn_s(self) -> float:
        """The length of a turn. Turns are shorter if the project asks for prompt alerts."""
        return min(max(self.alert_after_s / 9, TURN_MIN_S), TURN_MAX_S)

    @property
    def round_s(self) -> float:
        return self.turn_s * self.machine_count

    @property
    def poll_interval_s(self) -> float:
        return self.turn_s / 4

    @property
    def quiet_poll_interval_s(self) -> float:
        """The interval while no email can become due.

        It is shorter than a turn, which is the margin that a machine without a raftnode allows for
        the other machines to notice a problem.
        """
        return 3 * self.poll_interval_s

    def may_act(self, wall_time: float) -> bool:
        """Return whether the given Unix time is in the first half of this machine's turn."""
        return (wall_time - self.position * self.turn_s) % self.round_s < self.turn_s / 2


class _Durations:
    """Measures for how long each of several things has been observed without interruption."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}
        self._now = 0.0

    def observe(self, names: Iterable[str], now: float) -> None:
        self._since = {name: self._since.get(name, now) for name in names}
        self._now = now

    def exceed(self, seconds: float, *, ignoring: Collection[str] = ()) -> bool:
        """Return whether anything has been observed for at least this long."""
        starts = [since for name, since in self._since.items() if name not in ignoring]
        return any(self._now - since >= seconds for since in starts)


class Policy:
    """Follows one topic on one machine.

    `states` are the topic's states, worst first. `is_shared` says whether other machines observe
    the topic too. No email is sent about a state that has lasted less than `delay_min_s`.
    """

    def __init__(
        self, schedule: Schedule, states: Sequence[str], *, is_shared: bool, delay_min_s: float = 0
    ) -> None:
        self._schedule = schedule
        self._states = states
        self._is_shared = is_shared
        self._alert_delay_s = max(schedule.alert_after_s, delay_min_s)
        self._recovery_delay_s = min(self._alert_delay_s, RECOVERY_DELAY_MAX_S)
        self._seen: Observation | None = None
        self._report = Report()
        self._outdated_report: Report | None = None
        self._has_alerted = False
        """Whether this machine has reported its present state, and has observed it ever since."""
        self._restart_delays()

    def _restart_delays(self) -> None:
        self._state = _Durations()
        self._trouble = _Durations()
        self._causes = _Durations()
        self._problems = _Durations()

    @property
    def is_quiet(self) -> bool:
        """Whether no email can become due until the topic changes."""
        return self._seen is None or self._seen.state == self._report.state == OK

    def update(self, seen: Observation | None, report: Report) -> None:
        """Take the latest observation, or None if this machine cannot tell, and the last report."""
        if seen is None or report.state != self._report.state:
            self._restart_delays()  # Earlier observations must not contradict a newer report.
        elif seen.state != OK and self._may_have_missed_recovery():
            self._outdated_report = report
        if seen is None or self._seen is None or seen.state != self._seen.state:
            self._has_alerted = False
        self._seen = seen
        self._report = report
        if seen is not None:
            self._state.observe([seen.state], seen.time)
            self._trouble.observe([] if seen.state == OK else ["trouble"], seen.time)
            self._causes.observe(seen.causes, seen.time)
            self._problems.observe(seen.problems, seen.time)

    def _may_have_missed_recovery(self) -> bool:
        """Return whether the topic has been fine for so long that a recovery may have been sent.

        A machine that fails just after it has sent that email cannot publish its report.
        """
        # The machines poll at different times, so this one may have observed a shorter recovery.
        duration_s = max(self._recovery_delay_s, TURN_MIN_S) / 2
        return self._seen is not None and self._seen.state == OK and self._state.exceed(duration_s)

    def decide(self, wall_time: float) -> News | None:
        """Return what this machine must report now."""
        seen = self._seen
        if seen is None:
            return None
        needs_turn = self._is_shared or not seen.is_urgent
        if needs_turn and not self._schedule.may_act(wall_time):
            return None
        extra_delay_s = 0.0
        if self._is_shared and not seen.can_publish:
            extra_delay_s = self._schedule.round_s + self._schedule.turn_s
        return self._find_news(seen, wall_time - self._report.time, extra_delay_s)

    def _find_news(self, seen: Observation, age_s: float, extra_delay_s: float) -> News | None:
        is_better = self._is_worse(self._report.state, seen.state)
        if is_better and self._report.reporter in seen.peers and age_s < ABANDONED_AFTER_S:
            return None
        if seen.state != OK and self._needs_alert(seen, age_s, extra_delay_s):
            return News.ALERT
        if is_better and self._state.exceed(self._recovery_delay_s + extra_delay_s):
            return News.IMPROVEMENT
        return None

    def _needs_alert(self, seen: Observation, age_s: float, extra_delay_s: float) -> bool:
        report = self._standing_report
        delay_s = (0 if seen.is_urgent else self._alert_delay_s) + extra_delay_s
        if age_s >= REMINDER_AFTER_S + extra_delay_s:
            return self._has_lasting_trouble(delay_s)
        is_news = self._is_worse(seen.state, report.state) and not self._has_alerted
        if report.state == OK:
            return is_news and self._has_lasting_trouble(delay_s)
        if is_news and self._state.exceed(delay_s):
            return True
        has_room = len(report.problems) < PROBLEMS_MAX
        return has_room and self._problems.exceed(delay_s, ignoring=report.problems)

    def _has_lasting_trouble(self, delay_s: float) -> bool:
        # During a rolling restart, the cluster may be degraded without interruption although each
        # machine is down only briefly. Allow each cause the full delay, but not forever.
        limit_s = delay_s + self._alert_delay_s * self._schedule.machine_count
        return self._causes.exceed(delay_s) or self._trouble.exceed(limit_s)

    def _is_worse(self, state: str, other: str) -> bool:
        return self._states.index(state) < self._states.index(other)

    @property
    def _standing_report(self) -> Report:
        return Report() if self._report == self._outdated_report else self._report

    def conclude(self, wall_time: float, *, was_sent: bool) -> Report:
        """Return the report to publish for the news that `decide()` has returned."""
        assert self._seen is not None
        earlier = self._standing_report
        problems = self._seen.problems if was_sent else frozenset()
        if self._seen.state != OK and wall_time - earlier.time < REMINDER_AFTER_S:
            # Otherwise, two problems that alternate would each be new every time.
            problems |= earlier.problems
        self._has_alerted |= was_sent
        # The report must be the newest, even if the previous one was stamped by a fast clock.
        report_time = max(wall_time, self._report.time + 0.001)
        return Report(report_time, self._seen.state, frozenset(sorted(problems)[:PROBLEMS_MAX]))
