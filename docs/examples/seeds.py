"""Random losses and crashes; at the end all nodes are equal and hold every acknowledged write."""

import random
from pathlib import Path
from tempfile import TemporaryDirectory

from raftcore import NotLeader

from cluster import Cluster
from node import RequestFailed


def run(seed: int, folder: Path) -> None:
    rng = random.Random(seed)
    cluster = Cluster(folder, seed=seed, loss=rng.choice([0, 0.1, 0.2]))
    for name in ("n1", "n2", "n3"):
        cluster.start(name, snapshot_log_bytes=rng.choice([0, 500]), snapshot_trailing_entries=2)
    number = 0
    while number < 30:
        try:
            command = f"{number}={number}".encode()
            outcome = cluster.leader().propose(command, cluster.now_ms)
            if rng.random() < 0.2:
                for _ in range(rng.randrange(10)):
                    cluster.step()
                name = rng.choice(sorted(cluster.nodes))
                cluster.crash(name)
                cluster.start(name)
            cluster.result(outcome)
            number += 1
        except (NotLeader, RequestFailed):
            pass  # failed or unknown: setting the key again is harmless
    cluster.loss = 0
    cluster.set("end", "true")
    nodes = list(cluster.nodes.values())
    cluster.until(lambda: all("end" in node.machine.values for node in nodes))
    assert len({node.machine.dump() for node in nodes}) == 1
    assert all(nodes[0].machine.query(str(number)) == str(number) for number in range(30))
    for name in list(cluster.nodes):
        cluster.crash(name)


for seed in range(3):
    with TemporaryDirectory() as folder:
        run(seed, Path(folder))
