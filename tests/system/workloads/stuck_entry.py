"""A fault that proposes an entry that no node can apply."""

from __future__ import annotations

import random
from contextlib import closing, suppress

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import Pins, Statement, WriteSet
from tests.support.node.nodes import command
from tests.support.waiting import wait_until
from tests.system.workloads.cluster import WorkloadCluster

ENDLESS = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n"
FAILING = "SELECT a_function_of_a_newer_sqlite()"
PINS = Pins(bytes(16), "2026-01-01 00:00:00.000")


def stuck_entry(cluster: WorkloadCluster, rng: random.Random) -> str:
    """Propose an entry that fails on all nodes, or that runs until an operator rejects it."""
    name = rng.choice(cluster.names)
    sql = rng.choice((ENDLESS, FAILING))
    before = set(cluster.await_status(name)["rejected_entries"])

    def rejected(node: str) -> set[int]:
        return set(cluster.status(node).get("rejected_entries", ())) - before

    def is_stuck() -> bool:
        with closing(cluster.client(name)) as client, suppress(ClusterUnavailable, CommitUncertain):
            client.propose(*proposal, timeout_s=1)
        return bool(cluster.status(name).get("stuck_entry") or rejected(name))

    with closing(cluster.client(name)) as client:
        body = WriteSet(0, (Statement(sql, (), PINS),))
        proposal = command(body, client=client, expires_in_ms=600_000)
    wait_until(is_stuck, "the entry to reach the applier")
    if sql == ENDLESS:
        cluster.raftctl(name, "reject", "--yes")
    (index,) = wait_until(lambda: rejected(name), "a rejection")
    for member in cluster.names:
        wait_until(lambda node=member: index in rejected(node), f"{member} to reject entry {index}")
    return f"entry {index} {'never ended' if sql == ENDLESS else 'failed'}, and all rejected it"
