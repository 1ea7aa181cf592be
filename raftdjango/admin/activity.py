"""Builds the context of the plots and of "Why is my write slow?"."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.admin.plots import draw_plots, format_duration
from raftdjango.ops.health.activity import get_activity
from raftdjango.ops.health.lock_advice import advise

if TYPE_CHECKING:
    from raftdjango.node.status.activity.meter import Tally
    from raftdjango.ops.health.activity import Activity, Locking

WAITERS_SHOWN = 8
OTHERS_SHOWN = 5
"""How many callers that need no advice are listed."""


def activity_context(alias: str) -> dict[str, Any]:
    """Return the context of `_plots.html` and `_slow_writes.html`. It is empty without figures."""
    activity = get_activity(alias)
    return {} if activity is None else context_of(activity)


def context_of(activity: Activity) -> dict[str, Any]:
    """Return the context for these figures."""
    callers = [_caller(name, tally, activity.seconds) for name, tally in activity.callers.items()]
    return {
        "source": activity.source,
        "period": format_duration(activity.seconds),
        "drawing": draw_plots(activity),
        "holder": activity.holder and _locking(activity.holder),
        "waiters": [_locking(each) for each in activity.waiters[:WAITERS_SHOWN]],
        "more_waiters": len(activity.waiters[WAITERS_SHOWN:]) + activity.unnamed_waiters,
        "callers": [each for each in callers if each["advice"]]
        + [each for each in callers if not each["advice"]][:OTHERS_SHOWN],
    }


def _locking(locking: Locking) -> dict[str, Any]:
    return locking._asdict() | {"time": format_duration(locking.seconds)}


def _caller(name: str, tally: Tally, period_s: float) -> dict[str, Any]:
    def count(prefix: str) -> int:
        return sum(times for event, times in tally.events.items() if event.startswith(prefix))

    return {
        "name": name,
        "holds": tally.holds,
        "longest": format_duration(tally.longest_s),
        "held": format_duration(tally.held_s),
        "waited": format_duration(tally.waited_s),
        "lost": count("lost_"),
        "conflicts": count("conflict_"),
        "advice": advise(name, tally, period_s),
    }
