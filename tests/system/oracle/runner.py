"""Runs a series of rounds on one cluster, and checks each round before the next one begins."""

from __future__ import annotations

import json
import re
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import chain, combinations, count, cycle
from pathlib import Path
from random import Random
from shutil import rmtree

from tests.support.harness import ROOT, Cluster, Worker
from tests.support.waiting import wait_until
from tests.system.oracle.contents import copy_for_judge
from tests.system.oracle.history import AFTER, BEFORE, Record, Round, load
from tests.system.oracle.previous_release import unpack_previous_release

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
    ("KEEP_LOCK", "none"),
    ("mixed", "yields"),
    ("KEEP_LOCK", "lock"),
]
NODE_FAULTS = ["kill leader", "kill follower", "pause leader", "stop leader", "kill all"]
REPLICA_FAULTS = ["kill replica", "pause replica", "stop replica"]


class Run:
    """Runs rounds on a cluster.

    If a round fails, its journals and both databases are kept in a directory that is named after
    the round.
    """

    def __init__(
        self,
        directory: Path,
        seed: int,
        clients: int = 6,
        *,
        on_replicas: bool = False,
        previous_release: str | None = None,
    ) -> None:
        self._on_replicas = on_replicas
        self.directory = directory
        self.seed = seed
        self.counts: Counter[str] = Counter()
        self.cluster = Cluster(
            directory,
            django_settings="tests.system.oracle.settings",
            COMMIT_TIMEOUT_S=30,
            ELECTION_TIMEOUT_MS=600,
            HEARTBEAT_MS=100,
        )
        self._previous = (
            unpack_previous_release(previous_release, directory) if previous_release else None
        )
        self.cluster.roots["n3"] = self._previous or ROOT
        self._nodes = [
            f"{'r' if on_replicas else 'n'}{number % 3 + 1}" for number in range(clients)
        ]
        self._random = Random(seed)
        self._node_faults = cycle(NODE_FAULTS + REPLICA_FAULTS * on_replicas)
        self._leaders = cycle(["n3", "n1", "n3", "n3"])
        """The leader at the start of each round, if n3 runs the previous release."""
        self._numbers = count(1)

    def start(self) -> None:
        cluster = self.cluster
        cluster.start()
        # Without a node configuration, the judge uses stock SQLite.
        self._judge = cluster.worker("n1", CLUSTER_NODE="{}")
        self._judge.call("create", str(self.directory / BEFORE))
        cluster.leader()
        if self._on_replicas:
            cluster.add_three_replicas()
        self._clients = [self._start_client(number) for number in range(len(self._nodes))]
        wait_until(lambda: self._clients[0].call("create"), "the tables")
        cluster.assert_equal(*cluster.machines)

    def _start_client(self, number: int) -> Worker:
        """Start a client. If releases are mixed, every node gets a client of each release."""
        cluster = self.cluster
        node = self._nodes[number]
        root = self._previous if self._previous and number % 2 else ROOT
        client = Worker(cluster.environment(node), cluster.log_path(node, "worker.log"), root)
        cluster.workers.append(client)
        return client

    def elect(self, name: str) -> None:
        """Make a node the leader."""

        def has_taken_over() -> bool:
            if self.cluster.leader() != name:
                self.cluster.manage("n1", "raftctl", "transfer", name)
            return self.cluster.leader() == name

        wait_until(has_taken_over, f"{name} to become the leader")

    def close(self) -> None:
        self.cluster.close()

    def play(
        self, mode: str | None, faults: str, seconds: float, mistake: str = "", threads: int = 1
    ) -> list[str]:
        """Run one round, and return the violations that were found."""
        round_ = Round(
            f"{self.seed}-{next(self._numbers)}", mode, faults, seconds, mistake, threads
        )
        directory = self.directory / round_.name
        directory.mkdir()
        if self._previous:
            self.elect(next(self._leaders))
        stalls = self._stalls()
        until = time.monotonic() + seconds
        with ThreadPoolExecutor(len(self._clients)) as pool:
            working = [
                pool.submit(self._work, number, round_, directory, until)
                for number in range(len(self._clients))
            ]
            if faults == "kill":
                self._strike(seconds)
            findings = list(chain.from_iterable(map(Future.result, working)))
        is_steady = not round_.has_faults and self._stalls() == stalls
        is_calm = is_steady and faults == "none"
        records = self._settle(directory)
        (self.directory / BEFORE).rename(directory / BEFORE)
        arguments = [str(directory), vars(round_), is_calm, str(self.directory / BEFORE)]
        (directory / "round.json").write_text(json.dumps(arguments))
        wrong = self._judge.call("judge", *arguments)
        wrong += list(_shared_keys(records, may_lose_locks=not is_steady))[:3]
        if not round_.has_faults:
            wrong += findings[:3]
        if is_steady:
            wrong += list(_unexpected_failures(records, has_yields=not is_calm))[:3]
        self._count(records, is_calm)
        if not wrong:
            rmtree(directory)
        return wrong

    def _stalls(self) -> tuple[int, int]:
        """Return values that change when a node stalls.

        A stall can make a transaction lose the write lock. It shows up as an election, a lock
        timeout, or a replica switching to a new source.
        """
        cluster = self.cluster
        status = cluster.await_status(cluster.leader())
        term = status["term"]
        for name in cluster.replicas:
            cluster.await_ready(name)
            term += cluster.log_of(name).count(" is now following ")
        return term, status["turns"]["timed_out"]

    def _work(self, number: int, round_: Round, directory: Path, until: float) -> list[str]:
        """Keep one client running, and start a new process whenever the client is killed.

        Return the signs of deadlock or starvation that the last process has found.
        """
        lives = count()
        while True:
            name = f"{number}.{next(lives)}"
            client = self._clients[number]
            try:
                return client.call(
                    "work", vars(round_), name, str(directory / f"{name}.jsonl"), until
                )
            except AssertionError as error:
                if "died" not in str(error) or client.process.wait(10) != -signal.SIGKILL:
                    raise
            self.counts["killed workers"] += 1
            self.cluster.dismiss_workers(client)
            self._clients[number] = self._start_client(number)

    def _strike(self, seconds: float) -> None:
        cluster = self.cluster
        fault = next(self._node_faults)
        time.sleep(self._random.uniform(0.1, 0.4) * seconds)
        action, whom = fault.split()
        leader = cluster.leader()
        follower = self._random.choice(cluster.followers())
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
        """Resolve the unknown outcomes, and keep a copy of the database that all nodes agree on."""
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
            outcome = record.rejection.partition(":")[0] or "wrote nothing"
            self.counts["committed" if record.index else outcome] += 1
            self.counts["committed with reserved keys"] += bool(
                record.index and record.reserved_keys
            )
            self.counts.update(f.split()[0] for f in record.faults if not f.startswith("idle"))


def _unexpected_failures(records: list[Record], *, has_yields: bool) -> Iterator[str]:
    """Yield unexpected failures. Without faults, only deferred transactions may conflict.

    If programs yield, any transaction may conflict, because it may have to wait for their row
    locks. Even then, no transaction may lose a key, except in `Part`, which has no AUTOINCREMENT.
    """
    for record in records:
        conflicts: tuple[str, ...] = ()
        if has_yields:
            conflicts = ("TransactionConflict", "ConstraintConflict")
        elif record.conditions.startswith("DEFERRED"):
            conflicts = ("TransactionConflict",)
        has_lost_key = bool(re.search(r"assigned to a new (?!oracle\.Part )", record.rejection))
        if has_lost_key or (record.rejection and not record.rejection.startswith(conflicts)):
            yield (
                f"Program {record.seed} ({record.conditions}) was rejected without a fault, "
                f"after {[answer[:100] for answer in record.answers]}: {record.rejection}"
            )


def _shared_keys(records: list[Record], *, may_lose_locks: bool) -> Iterator[str]:
    """Report each auto-increment key that more than one program has reserved or committed."""
    owners: dict[str, list[Record]] = defaultdict(list)
    for record in records:
        for key in {*record.reserved_keys, *(record.live_keys if record.index else ())}:
            owners[key].append(record)
    for key, programs in owners.items():
        for pair in combinations(programs, 2):
            if not (may_lose_locks and _is_late_commit(key, *pair)):
                yield f"The key {key} was given to both {pair[0].seed} and {pair[1].seed}."


def _is_late_commit(key: str, *pair: Record) -> bool:
    """Return whether a program that had lost its lock may have committed a reserved key.

    The manual allows this if the program began before the reservation, and if the program that
    reserved the key does not commit it too.
    """
    committer, reserver = sorted(pair, key=lambda record: key in record.reserved_keys)
    if key in committer.reserved_keys or (reserver.index and key in reserver.live_keys):
        return False
    return committer.first < reserver.reserved_keys[key]
