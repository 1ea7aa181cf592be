"""Simulates a thousand replicas.

Usage: `python -m tests.support.simulated_nodes.with_replicas SEEDS`

Each seed runs twice, with the replicas and without them. The members must send each other the same
messages at the same times in both runs.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from unittest import mock

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

# ruff: noqa: E402
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.node.link.batches import encode_batch
from raftdjango.node.replica.tree.branches import LISTED_MAX
from raftdjango.node.replica.tree.slots import SLOTS_MAX
from tests.support.simulated_nodes import network
from tests.support.simulated_nodes.__main__ import tell
from tests.support.simulated_nodes.clockwork import PROCESS, START_S, Violation, sleep
from tests.support.simulated_nodes.replicas import Fleet, Replica
from tests.support.simulated_nodes.world import CALM_S, Failed, World, quiet

STARTING_S = 2.0
"""The replicas start at different times during this first part of the faulty period."""
FAULT_S = 0.5
"""The average time between replica faults."""
QUIET_S = 3.0
"""At the end, no replica may contact the leader for this long."""
REPORT_BYTES_MAX = 4096
DEPTH_MAX = 7
HUBS = 3


class WorldWithReplicas(World):
    """A run in which replicas also join, leave and fail. They use a separate random stream."""

    def __init__(self, seed: int, replicas: int, seconds: float, ends_s: float = 0.0) -> None:
        super().__init__(seed)
        nodes = (3, 3, 5, 1)[seed % 4]
        self.plan = replace(self.plan, nodes=nodes, workers=1, rate=5, duration_s=seconds)
        self.faults = [World._kill, World._restart, World._pause, World._isolate]
        self.is_gentle = self.is_undisturbed = self.has_corruption = self.has_strays = False
        self.has_slow_entries = self.has_stuck_entries = False
        self._count = replicas
        self._ends_s = ends_s
        self.messages: list[tuple] = []
        """The messages that the members have sent each other."""

    def run(self) -> None:
        leave = network.Request.leave

        def note_and_leave(request: network.Request) -> None:
            self._note(request._link.peer.node_id, request._items)
            leave(request)

        with mock.patch.object(network.Request, "leave", note_and_leave):
            super().run()

    def _note(self, to: str, items: list) -> None:
        # Only count the reports, since they contain real file sizes and replica data.
        reports = [item for item in items if type(item) is MemberReport]
        if any(len(report.replicas) > REPORT_BYTES_MAX for report in reports):
            raise Violation("a member's report grows with the number of replicas")
        others = encode_batch([item for item in items if type(item) is not MemberReport])
        self.messages.append((self.loop.now_s, PROCESS.get().name, to, len(reports), others))

    # -- faults

    def _disturb(self) -> None:
        fleet = self.fleet = Fleet(self)
        self.members = fleet.members
        self._entrance = fleet.rng.choice(self.members).name
        for _ in range(self._count):
            self.loop.in_the_world(fleet.rng.uniform(0, STARTING_S), self._add_replica)
        if self._count:
            self.loop.in_the_world(STARTING_S, self._disturb_replicas)
        super()._disturb()

    def _add_replica(self) -> None:
        """Add a replica. Most follow the same member, as with an autoscaler; some follow a hub."""
        rng = self.fleet.rng
        number = len(self.fleet.replicas)
        is_hub = number < HUBS
        follow = self._entrance if is_hub or rng.random() < 0.8 else f"r{rng.randrange(HUBS)}"
        self.fleet.add(f"r{number}", follow, feeds=is_hub or rng.random() < 0.9)

    def _disturb_replicas(self) -> None:
        fleet = self.fleet
        rng = self.fleet.rng
        if self.is_quiet:
            return
        self.loop.in_the_world(rng.expovariate(1 / FAULT_S), self._disturb_replicas)
        # Most replicas are leaves of the tree, whose failures affect no other replica.
        replica = rng.choice(fleet.running)
        replica = rng.choice([replica, *(n for n in replica.way_up() if isinstance(n, Replica))])
        fault = rng.choice(REPLICA_FAULTS)
        self.coverage[fault.__name__.strip("_").replace("_", " ")] += 1
        if repair := fault(self, replica):
            self.loop.in_the_world(rng.choice((0.1, 2.0, 15.0)) * rng.random(), repair)

    def _restart_a_replica(self, replica: Replica):
        replica.kill()
        return replica.start

    def _restart_many_replicas(self, replica: Replica):
        many = self.fleet.rng.sample(self.fleet.running, len(self.fleet.running) // 10)
        for victim in many:
            victim.kill()
        return lambda: [victim.start() for victim in many]

    def _replace_a_replica(self, replica: Replica):
        if replica not in self.fleet.replicas[:HUBS]:
            replica.kill()
            self._add_replica()

    def _hang_a_replica(self, replica: Replica):
        replica.hangs = True
        return partial(setattr, replica, "hangs", False)

    def _stop_a_replicas_applier(self, replica: Replica):
        replica.is_stuck = True
        return partial(setattr, replica, "is_stuck", False)

    def _break_a_feed(self, replica: Replica):
        name = (replica.source or replica).name
        self.fleet.broken_feeds.add(name)
        return partial(self.fleet.broken_feeds.discard, name)

    def _partition_a_branch(self, replica: Replica):
        branch = [follower for follower in self.fleet.running if replica in follower.way_up()]
        return self._partition([replica, *branch])

    def _partition_a_third(self, replica: Replica):
        nodes = [*self.members, *self.fleet.replicas]
        return self._partition(self.fleet.rng.sample(nodes, len(nodes) // 3))

    def _partition(self, nodes):
        names = {node.name for node in nodes}
        self.fleet.partitioned |= names
        return partial(self.fleet.partitioned.difference_update, names)

    # -- invariants

    def _check(self) -> None:
        # This phase must be the last, because it ends at different times in the two runs.
        self._in_a_thread(self._wait_for_replicas, CALM_S)
        super()._check()

    def _wait_for_replicas(self) -> None:
        if not self._count:
            sleep(self._ends_s - self.loop.now_s)
            return
        deadline_s = self.loop.now_s + CALM_S - 30
        while True:
            if not (reason := self._why_unsettled()):
                asked = self.fleet.asked_leader
                sleep(QUIET_S)
                if self.plan.nodes == 1 or asked == self.fleet.asked_leader:
                    break
                reason = "replicas go on asking the leader"
            if self.loop.now_s > deadline_s:
                raise Violation(reason)
            sleep(1.0)
        self.coverage.update(self.fleet.counts)
        self.coverage["simulated seconds"] += round(self.loop.now_s - START_S)
        self.coverage["reports and questions to a leader"] += self.fleet.asked_leader
        self.coverage[f"runs that end with a depth of {self._depth()}"] += 1

    def _depth(self) -> int:
        return max(len(replica.way_up()) for replica in self.fleet.running)

    def _why_unsettled(self) -> str:
        running = self.fleet.running
        followers = self.fleet.followers()
        statuses = [machine.status() for machine in self.machines]
        for replica in running:
            if reason := self._what_is_wrong(replica, statuses[0]["applied_index"]):
                return f"{replica.name} {reason}"
        if followers[statuses[0]["leader"]] > (self.plan.nodes == 1):
            return "replicas follow the leader"
        if max(followers.values()) > SLOTS_MAX or self._depth() > DEPTH_MAX:
            return f"the tree has a depth of {self._depth()}, and {followers.most_common(1)}"
        for status in statuses:
            replicas = status["replicas"]
            if status["health"]["state"] != "healthy":
                return status["health"]["summary"]
            if (replicas["count"], replicas["behind"], replicas["lag_max"]) != (len(running), 0, 0):
                return f"{status['node']} counts {replicas['count']} of {len(running)} replicas"
            if len(replicas["tree"]) > (1 + LISTED_MAX) * len(statuses):
                return f"{status['node']} lists {len(replicas['tree'])} replicas"
        return ""

    def _what_is_wrong(self, replica: Replica, applied_index: int) -> str:
        way = replica.way_up()
        told = self.fleet.nodes[replica.follow[0]]
        if not way or way[-1] not in self.members or replica.choice.problem:
            return replica.choice.problem or "has no way to a member"
        if replica.applied_index != applied_index:
            return f"is at index {replica.applied_index}"
        if isinstance(told, Replica) and told not in way:
            # A replica cannot follow a hub that is downstream of itself, or of a replica that it
            # depends on.
            above = [node for node in told.way_up()[:-1] if node.follow == replica.follow]
            return "" if above else f"has not returned to {told.name}"
        return ""


REPLICA_FAULTS = (
    WorldWithReplicas._restart_a_replica,
    WorldWithReplicas._restart_many_replicas,
    WorldWithReplicas._replace_a_replica,
    WorldWithReplicas._hang_a_replica,
    WorldWithReplicas._stop_a_replicas_applier,
    WorldWithReplicas._break_a_feed,
    WorldWithReplicas._partition_a_branch,
    WorldWithReplicas._partition_a_third,
)


def run_one(seed: int, *, replicas: int, seconds: float) -> tuple[str, Counter[str]]:
    """Return the seed's failure message, or "" if it passes, and its coverage counts."""
    quiet()
    world = WorldWithReplicas(seed, replicas, seconds)
    try:
        world.run()
        alone = WorldWithReplicas(seed, 0, seconds, ends_s=world.loop.now_s)
        alone.run()
    except Failed as failed:
        return str(failed), world.coverage
    ends_s = min(world.loop.now_s, alone.loop.now_s)
    ours, theirs = (
        [m for m in simulation.messages if m[0] < ends_s] for simulation in (world, alone)
    )
    if ours != theirs:
        return f"seed {seed}: the replicas have changed the members' messages", world.coverage
    world.coverage["messages between members, the same without replicas"] = len(ours)
    return "", world.coverage


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__)
    parser.add_argument("seeds", type=int, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--replicas", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=40, help="for how long faults happen")
    parser.add_argument("--jobs", type=int, help="processes (default: one per processor)")
    options = parser.parse_args()
    run = partial(run_one, replicas=options.replicas, seconds=options.seconds)
    seeds = range(options.first, options.first + options.seeds)
    coverage = Counter[str]()
    failures = 0
    with get_context("fork").Pool(options.jobs, maxtasksperchild=10) as pool:
        for failure, happened in pool.imap_unordered(run, seeds):
            coverage.update(happened)
            if failure:
                failures += 1
                tell(failure)
    tell(f"{options.seeds} seeds, {failures} failed")
    for what, count in coverage.most_common():
        tell(f"{count:10,} {what}")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
