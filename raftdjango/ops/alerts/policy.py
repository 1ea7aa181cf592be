"""Decide when this machine sends an alert. The functions in this module have no side effects.

Every machine runs the same policy, and none has a special role. The machines share one value: the
set of conditions that the administrators have been told about. A machine sends an email if its own
observations have differed from that set for long enough, and then updates the set. An alert may go
unread, so it is repeated if the set has not been updated for a day. The machines also share which
problems the alerts have listed, so that a further problem of a degraded cluster causes an email.

Two rules prevent duplicates:

* The machines take turns by the wall clock. A machine acts only in the first half of its turn,
  which leaves the second half for the email to be sent and the update to reach the other machines.
* A machine whose raftnode is down cannot publish an update, so it lets the others go first.

A machine updates the set only after its email has been accepted, and never claims an alert in
advance. A machine that crashes or cannot send email therefore cannot silence the others. The price
is that machines that cannot communicate each send their own email.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.alerts import keys

if TYPE_CHECKING:
    from collections.abc import Mapping

TURN_MIN_S = 8.0
TURN_MAX_S = 20.0
RECOVERY_DELAY_MAX_S = 60.0
REMINDER_AFTER_S = 24 * 3600


class Condition(StrEnum):
    """A reason for an alert. The values are stored in the audit trail and must not change."""

    UNHEALTHY = "unhealthy"
    NO_WRITES = "no-writes"
    """Writes fail. This condition always occurs together with `UNHEALTHY`."""
    BACKUP_OVERDUE = "backup-overdue"


class Observation(NamedTuple):
    """The state of the site as one machine sees it."""

    conditions: frozenset[Condition]
    affected_machines: frozenset[str]
    """The machines that have a problem. An empty string stands for the cluster as a whole."""
    can_publish: bool
    """Whether the local raftnode is able to pass an update on to the other machines."""
    problems: frozenset[str] = frozenset()
    """The digests of the cluster's problems."""


@dataclass(frozen=True)
class Schedule:
    """The timing of one machine's alerts."""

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
    def recovery_delay_s(self) -> float:
        """For how long a condition must be absent before its end is reported."""
        return min(self.alert_after_s, RECOVERY_DELAY_MAX_S)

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


@dataclass(frozen=True)
class ObservationHistory:
    """A summary of one machine's observations. All times are from its monotonic clock."""

    present_since: Mapping[Condition, float] = field(default_factory=dict)
    absent_since: Mapping[Condition, float] = field(default_factory=dict)
    affected_since: Mapping[str, float] = field(default_factory=dict)
    problem_since: Mapping[str, float] = field(default_factory=dict)
    can_publish: bool = True
    already_sent: frozenset[Condition] = frozenset()
    """The conditions that this machine has reported and has observed ever since.

    If two machines disagree permanently, this limits them to one alert and recovery per day.
    """
    healthy_for_s: float = 0.0
    """For how long the cluster was healthy before it last became unhealthy."""

    def after_observing(self, observation: Observation, now: float) -> ObservationHistory:
        present = observation.conditions
        absent = set(Condition) - present
        healthy_for_s = self.healthy_for_s
        if Condition.UNHEALTHY in self.absent_since:
            healthy_for_s = now - self.absent_since[Condition.UNHEALTHY]
        return ObservationHistory(
            present_since={key: self.present_since.get(key, now) for key in present},
            absent_since={key: self.absent_since.get(key, now) for key in absent},
            affected_since={
                key: self.affected_since.get(key, now) for key in observation.affected_machines
            },
            problem_since={key: self.problem_since.get(key, now) for key in observation.problems},
            can_publish=observation.can_publish,
            already_sent=self.already_sent & present,
            healthy_for_s=healthy_for_s,
        )

    def after_sending_alert(self) -> ObservationHistory:
        return replace(self, already_sent=frozenset(self.present_since))


class Action(Enum):
    ALERT = auto()
    RECOVERY = auto()
    RECORD_ONLY = auto()
    """Writes work again, but the site is still degraded. No email is sent, but the change is
    recorded so that another outage causes another alert."""


class Decision(NamedTuple):
    action: Action
    reported: frozenset[Condition]
    """The new value of the shared set, to be published once the email has been sent."""


def decide(
    history: ObservationHistory,
    reported: frozenset[Condition],
    schedule: Schedule,
    *,
    now: float,
    wall_time: float,
    reported_at: float,
    reported_problems: frozenset[str] = frozenset(),
) -> Decision | None:
    """Return what this machine must do now, given the conditions that were already reported."""
    if not schedule.may_act(wall_time):
        return None
    if _may_have_missed_recovery(history, schedule, report_age_s=wall_time - reported_at, now=now):
        reported -= {Condition.UNHEALTHY, Condition.NO_WRITES}
    # A machine that cannot publish acts only on what was already due a full round ago, when the
    # others had yet to take a turn.
    delay_s = 0 if history.can_publish else schedule.round_s + schedule.turn_s
    now -= delay_s

    present = frozenset(history.present_since)
    if wall_time - delay_s - reported_at >= REMINDER_AFTER_S:
        to_report = present
    else:
        to_report = present - reported - history.already_sent
    is_due = any(_is_due(condition, history, schedule, now) for condition in to_report)
    if Condition.UNHEALTHY in reported:
        is_due |= any(
            now - history.problem_since[problem] >= schedule.alert_after_s
            for problem in keys.unreported(history.problem_since, reported_problems)
        )
    if is_due:
        return Decision(Action.ALERT, reported | present)
    return _decide_on_recovery(history, reported, schedule, now)


def _may_have_missed_recovery(
    history: ObservationHistory, schedule: Schedule, *, report_age_s: float, now: float
) -> bool:
    """Return whether a recovery may have been announced between the last report and this failure.

    A machine that fails just after it has sent the email about a recovery cannot update the set.
    """
    since = history.present_since.get(Condition.UNHEALTHY)
    # Another machine can notice and report the present failure up to a turn earlier.
    if since is None or report_age_s <= now - since + schedule.turn_s:
        return False
    # The machines poll at different times, so this one may have observed a shorter recovery.
    return history.healthy_for_s >= schedule.recovery_delay_s / 2


def _decide_on_recovery(
    history: ObservationHistory, reported: frozenset[Condition], schedule: Schedule, now: float
) -> Decision | None:
    resolved = {
        condition
        for condition in reported.difference(history.present_since)
        if now - history.absent_since[condition] >= schedule.recovery_delay_s
    }
    if not resolved:
        return None
    action = Action.RECORD_ONLY if resolved == {Condition.NO_WRITES} else Action.RECOVERY
    return Decision(action, reported - resolved)


def _is_due(
    condition: Condition, history: ObservationHistory, schedule: Schedule, now: float
) -> bool:
    duration_s = now - history.present_since[condition]
    if condition is not Condition.UNHEALTHY:
        return duration_s >= schedule.alert_after_s
    # During a rolling restart, the site may be degraded without interruption although each machine
    # is down only briefly. Allow each machine the full delay.
    if duration_s >= schedule.alert_after_s * schedule.machine_count:
        return True
    return any(now - since >= schedule.alert_after_s for since in history.affected_since.values())
