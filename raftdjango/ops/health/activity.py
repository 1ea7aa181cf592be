"""Fetches what all machines have written in the last hour, and who has kept the others waiting."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import DatabaseError

from raftdjango.node.link.calls import GetActivity
from raftdjango.node.status.activity.meter import Tally
from raftdjango.ops.health.overview import ask_other_members, local_timeout_s
from raftdjango.ops.local_node import node_client

if TYPE_CHECKING:
    from collections.abc import Mapping


class Point(NamedTuple):
    """One step of the plots. A duration is None if there was nothing to measure."""

    writes: int
    commit_mean_us: int | None
    commit_longest_us: int | None
    wait_mean_us: int | None
    wait_longest_us: int | None
    lag: int | None
    """The most entries by which a member was behind."""
    is_leaderless: bool
    """Whether no leader was known at some time in this step."""


class Locking(NamedTuple):
    """A transaction that has the write lock now, or waits for a lock."""

    node: str
    caller: str
    process: str
    state: str
    """One of "holds", "waits" and "waits_for_rows"."""
    seconds: float


class Activity(NamedTuple):
    """The writes of all machines, as one raftnode has heard of them."""

    source: str
    step_s: int
    last_step_s: float
    """How much of the last point's step has passed."""
    points: list[Point]
    holder: Locking | None
    waiters: list[Locking]
    """Those that have waited longest come first."""
    unnamed_waiters: int
    callers: dict[str, Tally]
    """The views, tasks and commands that matter most, in that order."""

    @property
    def seconds(self) -> float:
        """The time that the figures cover."""
        return self.step_s * (len(self.points) - 1) + self.last_step_s


def get_activity(alias: str) -> Activity | None:
    """Return what this machine's raftnode gives, or else another member's, or else None."""
    with suppress(DatabaseError, OSError):
        facts = node_client(alias).activity(timeout_s=local_timeout_s(alias))
        if activity := activity_of(facts):
            return activity
    return activity_of(ask_other_members(alias, GetActivity()) or {})


def activity_of(facts: Mapping[str, Any]) -> Activity | None:
    """Read a raftnode's answer. That of a node that is healing has no figures."""
    if "points" not in facts:
        return None
    locking = sorted((Locking(**each) for each in facts["locking"]), key=lambda each: -each.seconds)
    holders = [each for each in locking if each.state == "holds"]
    callers = {
        name: Tally(**each | {"events": Counter(each["events"])})
        for name, each in facts["callers"].items()
    }
    return Activity(
        source=facts["node"],
        step_s=facts["step_s"],
        last_step_s=facts["last_step_s"],
        points=[Point(*each) for each in facts["points"]],
        # Of two holders, one has passed the lock on since its machine's last report.
        holder=holders[-1] if holders else None,
        waiters=[each for each in locking if each.state != "holds"],
        unnamed_waiters=facts["unnamed_waiters"],
        callers=dict(sorted(callers.items(), key=lambda each: -each[1].weight)),
    )
