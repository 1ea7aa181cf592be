"""Decide whether this machine should send an email about one machine's proxy.

Machines can disagree about a proxy for a long time, for example because of a firewall. Any machine
may report that a proxy has become worse, but only the machine that sent that report may announce an
improvement. Otherwise, two machines would take turns sending alerts and recoveries.

A reporter whose alert service has stopped must not silence the others forever. A problem is
therefore reported again each day, and any machine may replace a report that is not being repeated.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.alerts.policy import REMINDER_AFTER_S
from raftdjango.ops.alerts.proxy_probes import State

if TYPE_CHECKING:
    from collections.abc import Collection

ABANDONED_AFTER_S = 2 * REMINDER_AFTER_S


class Report(NamedTuple):
    """What the administrators were last told about a proxy."""

    time: float = 0.0
    state: State = State.OK
    reporter: str = ""


def needs_email(
    state: State, report: Report, *, observer: str, running: Collection[str], wall_time: float
) -> bool:
    """Return whether `observer` should report `state`, provided that the state lasts."""
    if state.severity > report.state.severity:
        return True
    age_s = wall_time - report.time
    if state is report.state:
        return state is not State.OK and age_s >= REMINDER_AFTER_S
    is_abandoned = report.reporter not in running or age_s >= ABANDONED_AFTER_S
    return report.reporter == observer or is_abandoned
