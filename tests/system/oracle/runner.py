"""A run is a cluster and a series of rounds, each of which is judged before the next begins."""

from __future__ import annotations

import json
import signal
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, cycle
from pathlib import Path
from random import Random
from shutil import rmtree

from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.oracle.contents import copy_for_judge
from tests.system.oracle.history import AFTER, BEFORE, Record, Round, load

KINDS = [
    ("IMMEDIATE", "none"),
    (None, "lock"),
    ("mixed", "kill"),
    ("DEFERRED", "none"),
    ("IMMEDIATE", "lock"),
    (None, "kill"),
    (None, "none"),
    ("mixed", "lock"),
    ("IMMEDIATE", "kill"),
    ("mixed", "none"),
    ("DEFERRED", "lock"),
    ("DEFERRED", "kill"),
]
NODE_FAULTS = ["kill leader", "kill follower", "pause leader", "stop leader", "kill all"]
REPLICA_FAULTS = ["kill replica", "pause replica", "stop replica"]


class Run:
    """A failed round leaves its journals and both databases in a directory named after it."""

    def __init__(
        self, directory: Path, seed: int, clients: int = 6, *, on_replicas: bool = False
    ) -> None:
        self._on_replicas = on_replicas
        self.directory, self.seed = directory, seed
        self.counts: Counter[str] = Counter()
        self.cluster = Cluster(
            directory,
            django_settings="tests.system.oracle.settings",
            COMMIT_TIMEOUT_S=30,
            ELECTION_TIMEOUT_MS=600,
            HEARTBEAT_MS=100,
        )
        self._nodes = [
            f"{'r' if on_replicas else 'n'}{number % 3 + 1}" for number in range(clients)
        ]
        self._random = Random(seed)
        self._node_faults = cycle(NODE_FAULTS + REPLICA_FAULTS * on_replicas)
        self._numbers = count(1)

    def start(self) -> None:
        cluster = self.cluster
        cluster.start()
        self._judge = cluster.worker("n1", CLUSTER_NODE="{}")  # With stock SQLite.
        self._judge.call("create", str(self.directory / BEFORE))
        cluster.leader()
        if self._on_replicas:
            cluster.add_three_replicas()
        self._clients = [cluster.worker(node) for node in self._nodes]
        wait_until(lambda: self._clients[0].call("create"), "the tables")
        cluster.assert_equal(*cluster.machines)

    def close(self) -> None:
        self.cluster.close()

    def play(self, mode: str | None, faults: str, seconds: float, mistake: str = "") -> list[str]:
        """Run one round, and answer what was wrong in it."""
        round_ = Round(f"{self.seed}-{next(self._numbers)}", mode, faults, seconds, mistake)
        directory = self.directory / round_.name
        directory.mkdir()
        stalls, until = self._stalls(), time.monotonic() + seconds
        with ThreadPoolExecutor(len(self._clients)) as threads:
            working = [
                threads.submit(self._work, number, round_, directory, until)
                for number in range(len(self._clients))
            ]
            if faults == "kill":
                self._strike(seconds)
            for each in working:
                each.result()
        is_calm = faults == "none" and self._stalls() == stalls
        records = self._settle(directory)
        (self.directory / BEFORE).rename(directory / BEFORE)
        arguments = [str(directory), vars(round_), is_calm, str(self.directory / BEFORE)]
        (directory / "round.json").write_text(json.dumps(arguments))
        wrong = self._judge.call("judge", *arguments)
        if is_calm:
            wrong += list(_unexpected_failures(records))[:3]
        self._count(records, is_calm)
        if not wrong:
            rmtree(directory)
        return wrong

    def _stalls(self) -> tuple[int, int]:
        """Return what changes when a node has stalled, so that a transaction may lose its lock.

        That shows as an election, as a lock that has timed out, or as a replica's new source.
        """
        cluster = self.cluster
        status = cluster.await_status(cluster.leader())
        term = status["term"]
        for name in cluster.replicas:
            cluster.await_ready(name)
            term += cluster.log_of(name).count(" is now following ")
        return term, status["turns"]["timed_out"]

    def _work(self, number: int, round_: Round, directory: Path, until: float) -> None:
        """Keep one client at work; one that was killed is followed by a new process."""
        for life in count():
            name, client = f"{number}.{life}", self._clients[number]
            try:
                client.call("work", vars(round_), name, str(directory / f"{name}.jsonl"), until)
            except AssertionError as error:
                if "died" not in str(error) or client.process.wait(10) != -signal.SIGKILL:
                    raise
            else:
                return
            self.counts["killed workers"] += 1
            self.cluster.dismiss_workers(client)
            self._clients[number] = self.cluster.worker(self._nodes[number])

    def _strike(self, seconds: float) -> None:
        cluster, fault = self.cluster, next(self._node_faults)
        time.sleep(self._random.uniform(0.1, 0.4) * seconds)
        action, whom = fault.split()
        leader, follower = cluster.leader(), self._random.choice(cluster.followers())
        if whom == "replica":
            names = [self._random.choice([*cluster.replicas])]
        else:
            names = {"leader": [leader], "follower": [follower], "all": cluster.names}[whom]
        if action == "pause":
            cluster.signal(signal.SIGSTOP, *names)
            time.sleep(self._random.uniform(0.3, 2))
            cluster.signal(signal.SIGCONT, *names)
        else:
            (cluster.kill if action == "kill" else cluster.stop)(*names)
            time.sleep(self._random.uniform(0, 1))
            cluster.start(*names)
        self.counts[fault] += 1

    def _settle(self, directory: Path) -> list[Record]:
        """Decide the unknown outcomes, and keep a copy of the database that all nodes agree on."""
        self.cluster.leader()
        with (directory / "decided.jsonl").open("w") as decided:
            for record in load(directory):
                if record.proposal:
                    record.index = self._clients[0].call("decide", *record.proposal)
                    record.last = None if record.index else record.last
                    self.counts[f"uncertain and {'made' if record.index else 'not made'}"] += 1
                    decided.write(json.dumps(vars(record)) + "\n")
        self._clients[0].call("catch_up")
        self.cluster.assert_equal(*self.cluster.machines)
        self.cluster.assert_quiet_logs()
        for name in self.cluster.names:
            log = self.cluster.log_of(name)
            assert "reject entry" not in log, f"An entry stopped the appliers:\n{log[-3000:]}"
        copy_for_judge(self.cluster.database("n1"), directory / AFTER)
        return load(directory)

    def _count(self, records: list[Record], is_calm: bool) -> None:
        self.counts["calm rounds" if is_calm else "rounds with faults"] += 1
        for record in records:
            outcome = record.refusal.partition(":")[0] or "wrote nothing"
            self.counts["committed" if record.index else outcome] += 1
            self.counts.update(f.split()[0] for f in record.faults if not f.startswith("idle"))


def _unexpected_failures(records: list[Record]) -> Iterator[str]:
    """Yield unexpected failures. Without faults, only deferred transactions may conflict."""
    for record in records:
        is_deferred = record.conditions.startswith("DEFERRED")
        if record.refusal and not (
            is_deferred and record.refusal.startswith("TransactionConflict")
        ):
            yield (
                f"Program {record.seed} ({record.conditions}) was refused without a fault, "
                f"after {[answer[:100] for answer in record.answers]}: {record.refusal}"
            )
