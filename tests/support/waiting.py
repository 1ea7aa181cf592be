"""Helpers that poll for a condition, so that tests don't need fixed sleeps."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

TIMEOUT_S = 180.0
"""A timeout that is long enough to expire only after a real failure, even on a busy machine."""
PAUSE_S_MIN = 0.002
PAUSE_S_MAX = 0.02

T = TypeVar("T")


def wait_until(
    condition: Callable[[], T | None],
    what: str,
    timeout_s: float = TIMEOUT_S,
    *,
    pause_s_min: float = 0.0,
) -> T:
    """Call `condition` until it returns a truthy value, and return that value.

    After `timeout_s`, raise an `AssertionError` that says "waited ... s for `what`".
    """
    pauses = _pauses(what, time.monotonic(), timeout_s)
    while not (value := condition()):
        time.sleep(max(next(pauses), pause_s_min))
    return value


async def await_until(
    condition: Callable[[], T | None], what: str, timeout_s: float = TIMEOUT_S
) -> T:
    """Poll like `wait_until`, but let the event loop run between the calls."""
    pauses = _pauses(what, time.monotonic(), timeout_s)
    while not (value := condition()):
        await asyncio.sleep(next(pauses))
    return value


def wait_while(
    why_not: Callable[[], str], what: str, timeout_s: float = TIMEOUT_S, *, pause_s_min: float = 0.0
) -> None:
    """Call `why_not` until it returns "". The timeout error includes the last reason returned."""
    pauses = _pauses(what, time.monotonic(), timeout_s)
    while reason := why_not():
        try:
            time.sleep(max(next(pauses), pause_s_min))
        except AssertionError as timeout:
            raise AssertionError(f"{timeout}: {reason}") from None


def why_unsettled(statuses: dict[str, dict]) -> str:
    """Return what these nodes of one database have yet to apply or report, or "" if nothing.

    The status of a node that does not answer is {}. The leader has to be among the nodes. Members
    report once a second, so nodes do not settle during continuous writes.
    """
    return why_unapplied(statuses) or _why_unreported(statuses)


def why_unapplied(statuses: dict[str, dict]) -> str:
    """Return "" if these nodes agree on a leader, have applied its whole log, and are ready."""
    for name, status in statuses.items():
        if not status:
            return f"{name} does not answer"
        if not status["ready"]:
            return f"{name} is not ready: {status['not_ready_reason']}"
    leaders = {name: status["leader"] for name, status in statuses.items()}
    leader, *others = set(leaders.values())
    if others or leader not in statuses or statuses[leader]["role"] != "leader":
        return f"they agree on no leader among them, but name {leaders}"
    term = statuses[leader]["term"]
    last = statuses[leader]["last_index"]
    for name, status in statuses.items():
        if status["applied_index"] != last:
            return f"{name} has applied {status['applied_index']} of {leader}'s {last} entries"
        if status["term"] != term:
            return f"{name} is in term {status['term']}, and {leader} in term {term}"
    return ""


def _why_unreported(statuses: dict[str, dict]) -> str:
    rows = {
        name: {row["id"]: row for row in status["members"]}
        for name, status in statuses.items()
        if status["role"] != "replica"
    }
    replicas = len(statuses) - len(rows)
    for name, shown in rows.items():
        for other in rows:
            if other not in shown:
                return f"{name} does not list {other} among the members"
            row = shown[other]
            own = rows[other].get(other, {})
            if row["wanted"] == "voter" and not row["voter"]:
                return f"{name} shows {other} without the vote that it is to get"
            due = {"match_index": statuses[other]["applied_index"], "lag": 0, "state": "up"}
            for key, value in due.items():
                if row[key] != value:
                    return f"{name} shows {other} with {key} {row[key]!r}, not {value!r}"
            # Compare counts, since a problem's text may contain a changing number.
            if len(row["problems"]) != len(own.get("problems", ())):
                return f"{name} shows {other} with the outdated problems {row['problems']}"
        if replicas and (known := statuses[name]["replicas"]["count"]) < replicas:
            return f"{name} knows of {known} of the {replicas} replicas"
    return ""


def _pauses(what: str, began: float, timeout_s: float) -> Iterator[float]:
    # The pauses grow, so that a short wait ends promptly and a long one costs little CPU time.
    while (waited_s := time.monotonic() - began) <= timeout_s:
        yield min(max(waited_s / 10, PAUSE_S_MIN), PAUSE_S_MAX)
    raise AssertionError(f"waited {timeout_s:g} s for {what}")
