"""Faults that clone or roll back a machine's disk from a snapshot while the clients continue."""

from __future__ import annotations

import random
import shutil
import signal
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.harness import Cluster
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.workloads.cluster import WorkloadCluster


def copy_disk(cluster: WorkloadCluster, rng: random.Random) -> str:
    """Start a cloned disk as a staging site, with its own `NODES` and the same `SECRET`."""
    name = rng.choice(cluster.names)
    with TemporaryDirectory() as directory:
        with Cluster(Path(directory), django_settings=cluster.django_settings) as staging:
            _take_snapshot(cluster, name, staging.directory / name)
            cluster.await_ready(name)
            staging.start(name)
            code = staging.nodes[name].wait(TIMEOUT_S)
        assert "raftctl clone" in staging.log_of(name), staging.log_of(name)
    return f"a copy of {name} was turned away, and ended with {code}"


def put_disk_back(cluster: WorkloadCluster, rng: random.Random) -> str:
    """Roll a follower's disk back to a snapshot, so that it loses entries it has acknowledged."""
    leader = cluster.leader()
    name = rng.choice([node for node in cluster.names if node != leader])
    with TemporaryDirectory() as directory:
        _take_snapshot(cluster, name, Path(directory))
        then = cluster.await_status(name)["applied_index"]
        wait_until(lambda: cluster.await_status(name)["applied_index"] > then + 30, "progress")
        cluster.kill(name)
        cluster.processes[name].kill()
        cluster.lose_disk(name)
        shutil.copytree(directory, cluster.directory / name, dirs_exist_ok=True)
    cluster.start(name)
    cluster.await_ready(name)
    cluster.replace_clients(name)

    def has_all_voters() -> bool:
        members = cluster.status(name).get("members", ())
        return sorted((m["id"], m["voter"]) for m in members) == [(n, True) for n in cluster.names]

    wait_until(has_all_voters, f"a vote for {name}")
    return f"{name} went back to entry {then}"


def _take_snapshot(cluster: WorkloadCluster, name: str, target: Path) -> None:
    cluster.signal(signal.SIGSTOP, name)  # Only the raftnode writes these files.
    try:
        no_sockets = shutil.ignore_patterns("*.sock")
        shutil.copytree(cluster.data_dir(name), target / "raft", ignore=no_sockets)
        for path in (database := cluster.database(name), Path(f"{database}-wal")):
            shutil.copy(path, target)
    finally:
        cluster.signal(signal.SIGCONT, name)
