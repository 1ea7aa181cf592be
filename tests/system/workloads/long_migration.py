"""A fault that runs a migration, keeping the appliers busy for longer than the write timeout."""

from __future__ import annotations

import random
import time
from contextlib import suppress

from tests.support.harness import WorkerError, dump
from tests.support.waiting import wait_until
from tests.system.cluster.growing.gate import APPLIER, Gate
from tests.system.workloads.cluster import COMMIT_TIMEOUT_S, WorkloadCluster

LEASE_MS = 6000
VICTIMS = ("nobody", "migrate", "its raftnode", "the leader")


def long_migration(cluster: WorkloadCluster, rng: random.Random) -> str:
    """Apply or unapply a migration, and possibly kill a process while the appliers are busy."""
    name, other = rng.sample(cluster.names, 2)
    victim = rng.choice(VICTIMS)
    leader = cluster.leader()
    target = "0001" if _is_applied(cluster) else "0002"
    gates = [Gate(cluster.directory / node, APPLIER) for node in cluster.names]
    first, second = cluster.worker(name), cluster.worker(other)
    began = time.monotonic()
    try:
        for gate in gates:
            gate.close()
        first.begin("migrate", target, LEASE_MS)
        wait_until(lambda: all(gate.reached.exists() for gate in gates), "the appliers at work")
        second.begin("migrate", target, LEASE_MS)
        if victim == "migrate":
            first.kill()
        elif killed := {"its raftnode": name, "the leader": leader}.get(victim):
            cluster.kill(killed)
            cluster.start(killed)
        time.sleep(1.5 * COMMIT_TIMEOUT_S)
    finally:
        for gate in rng.sample(gates, len(gates)):
            gate.open()
            time.sleep(rng.random())
    if victim != "migrate":
        # If a raftnode restarts slowly, the command may lose its apply result or its lock.
        with suppress(*(() if victim == "nobody" else (WorkerError,))):
            first.result()
    assert "No migrations to apply" in second.result()
    cluster.dismiss_workers(first, second)
    wait_until(lambda: _is_applied(cluster) == (target == "0002"), "the migration")
    if victim in {"nobody", "migrate"}:
        doubts = [o for o in cluster.operations() if o.called > began and "Uncertain" in o.error]
        assert not doubts, f"a write was uncertain only because of the migration: {doubts[0]}"
    return f"{name} migrated to {target}, {victim} was killed"


def _is_applied(cluster: WorkloadCluster) -> bool:
    """Return whether the second migration is applied, and check that its record agrees."""
    tables = dump(cluster.database(cluster.names[0]))
    is_applied = "customer_id" in str(tables["sqlite_master"])
    assert is_applied == ("0002_customer" in str(tables["django_migrations"]))
    return is_applied
