"""Delay a container's stop for as long as the majority needs its vote.

An orchestrator may stop a second node before the first has returned, as Kubernetes does if a
StatefulSet changes during a rollout. The second node then *lingers*: it keeps voting and serving
until the first is back. It cannot know its grace period, so a variable sets the limit.

A stopping container records the time of its signal, and stays until that record is committed. The
times increase in the order of the commits, so of two containers that stop at once, the later one
always sees the earlier one's record, and waits.
"""

from __future__ import annotations

import math
import os
import sqlite3
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from django.db import Error

from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.consistency import local
from raftdjango.formats.wire.status import MemberState
from raftdjango.hosting.container import records
from raftdjango.hosting.container.supervisor import log
from raftdjango.ops.errors import UsageError
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.formats.wire.status import Status

LINGER_VARIABLE = "RAFTDJANGO_LINGER_S"
STOPPING = "stopping:"
POLL_INTERVAL_S = 0.25
STATUS_TIMEOUT_S = 5.0


class Voter(NamedTuple):
    node: str
    state: str
    signaled_at: float = math.inf
    """The time at which the voter's container began to stop, if it has."""


def is_in_majority(node: str, voters: Sequence[Voter]) -> bool:
    """Return whether a node is one of a majority of running voters."""
    running = [voter.node for voter in voters if voter.state != MemberState.DOWN]
    return node in running and len(running) > len(voters) // 2


def is_needed(node: str, voters: Sequence[Voter]) -> bool:
    """Return whether a stopping node can prevent an outage by waiting for another voter."""
    running = [voter for voter in voters if voter.state != MemberState.DOWN]
    others = [voter for voter in running if voter.node != node]
    majority = len(voters) // 2 + 1
    if not is_in_majority(node, voters):
        return False
    if all(voter.signaled_at < math.inf for voter in others):
        return False  # The whole site is being stopped.
    (own,) = set(running) - set(others)
    # Of two voters, both are always needed, so waiting helps only while the other one recovers.
    return _count_remaining(own, others) < min(majority, len(voters) - 1)


def causes_outage(node: str, voters: Sequence[Voter]) -> bool:
    """Return whether stopping a node ends a majority, whether or not waiting would help."""
    running = {voter.node: voter for voter in voters if voter.state != MemberState.DOWN}
    majority = len(voters) // 2 + 1
    if not is_in_majority(node, voters):
        return False
    own = running.pop(node)
    return _count_remaining(own, list(running.values())) < majority


def _count_remaining(own: Voter, others: Sequence[Voter]) -> int:
    """Count the working voters that are not stopping, or that will wait for this one."""
    return sum(
        voter.state == MemberState.UP
        and (voter.signaled_at == math.inf or _turn(voter) > _turn(own))
        for voter in others
    )


def _turn(voter: Voter) -> tuple[float, str]:
    return voter.signaled_at, voter.node


def list_voters(status: Status, signals: Mapping[str, float], now: float) -> list[Voter]:
    """Combine a database's status with the recorded times of the containers' signals."""
    if status.get("cluster_id") == "":
        # An empty node lists the configured nodes, including itself, but it has no vote.
        return []
    voters = []
    for row in status["members"]:
        if row["voter"]:
            signaled_at = signals.get(row["id"], math.inf)
            # A record outlives its container, but is older than the raftnode that has replaced it.
            is_current = signaled_at >= now - (row["uptime_s"] or 0) - 1
            voters.append(Voter(row["id"], row["state"], signaled_at if is_current else math.inf))
    return voters


class Linger:
    """Watches the cluster from a thread, because the main thread must not wait for it."""

    def __init__(self) -> None:
        text = os.environ.get(LINGER_VARIABLE, "").strip() or "0"
        if not text.isdecimal():
            raise UsageError(
                f"{LINGER_VARIABLE} must be a whole number of seconds, but it is {text!r}."
            )
        self._limit_s = int(text)
        self._deadline = 0.0
        self._is_needed = False
        self._is_announcing = True

    @property
    def is_active(self) -> bool:
        """Whether the stop must wait. This can become true again if another voter fails."""
        return self._is_needed and time.monotonic() < self._deadline

    def begin(self) -> None:
        """Call this at the stop signal, if this container runs the raftnode."""
        if not self._limit_s or len(get_settings().nodes) == 1:
            return
        self._deadline = time.monotonic() + self._limit_s
        self._is_needed = True  # Until the first status has arrived.
        # The announcement is a write, which may have to wait for a lock or a leader.
        for target in (self._announce, self._watch):
            threading.Thread(target=target, name="linger", daemon=True).start()

    def end(self) -> None:
        self._deadline = 0.0

    def _announce(self) -> None:
        signaled_at = wall_time()
        # A site that has never been started has neither the table nor any visitors.
        while time.monotonic() < self._deadline and _has_been_started():
            # A migration can hold the write lock for longer than a write waits.
            with suppress(Error), local():
                records.write_latest_time(STOPPING, get_settings().node_id, signaled_at)
                break
            time.sleep(POLL_INTERVAL_S)
        self._is_announcing = False

    def _watch(self) -> None:
        has_logged = False
        try:
            while time.monotonic() < self._deadline:
                is_announcing = self._is_announcing
                self._is_needed = is_this_node_needed(
                    is_in_majority if is_announcing else is_needed
                )
                if self._is_needed and not is_announcing and not has_logged:
                    has_logged = True
                    log(
                        "The majority needs this node, so it keeps running until the other nodes "
                        f"are back, for up to {self._limit_s} s."
                    )
                time.sleep(POLL_INTERVAL_S)
        finally:
            self._is_needed = False


def _has_been_started() -> bool:
    with suppress(sqlite3.Error, UnicodeDecodeError):  # The stop may be for a corrupt database.
        return bool(records.read(records.RELEASE))
    return False


def is_this_node_needed(rule: Callable[[str, Sequence[Voter]], bool] = is_needed) -> bool:
    """Return whether any database needs this node now, according to the given rule."""
    try:
        statuses = [get_status(alias, timeout_s=STATUS_TIMEOUT_S) for alias in replicated_aliases()]
    except Unreachable:
        return False
    signals = {}
    with suppress(sqlite3.Error, UnicodeDecodeError):  # The stop may be for a corrupt database.
        signals = records.read(STOPPING)
    return any(
        rule(get_settings().node_id, list_voters(status, signals, wall_time()))
        for status in statuses
        if not status.get("being_added")
    )
