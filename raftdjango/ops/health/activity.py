"""Fetch the cluster's statistics on writes and write lock usage for the last hour."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import DatabaseError

from raftdjango.node.link.calls import GetActivity
from raftdjango.node.status.activity.meter import Tally
from raftdjango.ops.health.overview import local_timeout_s, query_other_members
from raftdjango.ops.local_node import node_client

if TYPE_CHECKING:
    from collections.abc import Mapping


class Point(NamedTuple):
    """The measurements for one time step of the plots. A duration is None if it has no samples."""

    writes: int
    commit_mean_us: int | None
    commit_longest_us: int | None
    wait_mean_us: int | None
    wait_longest_us: int | None
    lag: int | None
    """The largest lag of any member, in log entries."""
    is_leaderless: bool
    """Whether the cluster was without a known leader at some point during this time step."""


class LockingTransaction(NamedTuple):
    """A transaction that currently holds the write lock or is waiting for a lock.

    The field names must match the JSON keys in the raftnode's response.
    """

    node: str
    caller: str
    process: str
    state: str
    """Either "holds", "waits" or "waits_for_rows"."""
    seconds: float


class Activity(NamedTuple):
    """The write activity of all machines, as collected by one raftnode."""

    source: str
    step_s: int
    last_step_s: float
    """Time elapsed in the last time step, which is still in progress."""
    points: list[Point]
    holder: LockingTransaction | None
    waiters: list[LockingTransaction]
    """The waiting transactions, with the longest wait first."""
    unnamed_waiters: int
    callers: dict[str, Tally]
    """The statistics for each view, task or command, in descending order of `Tally.weight`."""

    @property
    def seconds(self) -> float:
        """The length of the period that the statistics cover."""
        return self.step_s * (len(self.points) - 1) + self.last_step_s


def get_activity(alias: str) -> Activity | None:
    """Fetch the write activity from the local raftnode, falling back to the other members.

    Return None if no raftnode provides the statistics.
    """
    with suppress(DatabaseError, OSError):
        response = node_client(alias).activity(timeout_s=local_timeout_s(alias))
        if activity := parse_activity(response):
            return activity
    return parse_activity(query_other_members(alias, GetActivity()) or {})


def parse_activity(response: Mapping[str, Any]) -> Activity | None:
    """Parse a raftnode's response. Return None if it has no statistics, e.g. while healing."""
    if "points" not in response:
        return None
    transactions = [LockingTransaction(**fields) for fields in response["locking"]]
    transactions.sort(key=lambda transaction: -transaction.seconds)
    holders = [transaction for transaction in transactions if transaction.state == "holds"]
    idle_lines = response["idle_lines"]
    callers = {
        name: Tally(
            **fields | {"events": Counter(fields["events"])}, idle_lines=idle_lines.get(name, {})
        )
        for name, fields in response["callers"].items()
    }
    return Activity(
        source=response["node"],
        step_s=response["step_s"],
        last_step_s=response["last_step_s"],
        points=[Point(*values) for values in response["points"]],
        # If several machines report a lock holder, only the most recent holder is current. The
        # other transactions have released the lock since their machines last reported.
        holder=holders[-1] if holders else None,
        waiters=[transaction for transaction in transactions if transaction.state != "holds"],
        unnamed_waiters=response["unnamed_waiters"],
        callers=dict(sorted(callers.items(), key=lambda item: -item[1].weight)),
    )
