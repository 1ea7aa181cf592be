"""Build the template context for the plots and for the "Why is my write slow?" section."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.admin.plots import draw_plots, format_timing
from raftdjango.ops.health.activity import get_activity
from raftdjango.ops.health.lock_advice import advise

if TYPE_CHECKING:
    from raftdjango.node.status.activity.meter import Tally
    from raftdjango.ops.health.activity import Activity, LockingTransaction

WAITERS_MAX = 8
OTHER_CALLERS_MAX = 5
"""Maximum number of callers to list, not counting the callers that are shown with advice."""


def activity_context(alias: str) -> dict[str, Any]:
    """Return the context for `_plots.html` and `_slow_writes.html`.

    The context is empty if no raftnode provides activity statistics.
    """
    activity = get_activity(alias)
    return {} if activity is None else context_from_activity(activity)


def context_from_activity(activity: Activity) -> dict[str, Any]:
    """Convert activity statistics to a template context."""
    callers = [
        _caller_context(name, tally, activity.seconds) for name, tally in activity.callers.items()
    ]
    callers_with_advice = [caller for caller in callers if caller["advice"]]
    other_callers = [caller for caller in callers if not caller["advice"]]
    return {
        "source": activity.source,
        "period": format_timing(activity.seconds),
        "drawing": draw_plots(activity),
        "holder": _transaction_context(activity.holder) if activity.holder else None,
        "waiters": [_transaction_context(waiter) for waiter in activity.waiters[:WAITERS_MAX]],
        "more_waiters": len(activity.waiters[WAITERS_MAX:]) + activity.unnamed_waiters,
        "callers": callers_with_advice + other_callers[:OTHER_CALLERS_MAX],
    }


def _transaction_context(transaction: LockingTransaction) -> dict[str, Any]:
    return transaction._asdict() | {"time": format_timing(transaction.seconds)}


def _caller_context(name: str, tally: Tally, period_s: float) -> dict[str, Any]:
    def count_events(prefix: str) -> int:
        return sum(count for event, count in tally.events.items() if event.startswith(prefix))

    return {
        "name": name,
        "holds": tally.holds,
        "longest": format_timing(tally.longest_s),
        "held": format_timing(tally.held_s),
        "waited": format_timing(tally.waited_s),
        "lost": count_events("lost_"),
        "conflicts": count_events("conflict_"),
        "idle_lines": [
            {"location": location, "time": format_timing(seconds)}
            for location, seconds in sorted(tally.idle_lines.items(), key=lambda item: -item[1])
        ],
        "advice": advise(name, tally, period_s),
    }
