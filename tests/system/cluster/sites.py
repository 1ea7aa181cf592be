"""A cluster whose application processes run ordinary Django code and are shared between tests."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any
from unittest import mock

import pytest

from tests.support.harness import Cluster, Worker
from tests.support.waiting import wait_until

ROUNDS = 10
NEVER_S = 600
"""A timeout that never expires during a test, so it cannot be the reason that a wait ends."""

# Each tuple assigns the processes of a test case to machines, by machine number.
ONE = (0, 0)
TWO = (0, 1)
THREE = (0, 0, 1, 2)
machines = pytest.mark.parametrize("machines", [ONE, TWO], ids=["one machine", "two machines"])


class Site:
    """Three machines, numbered so that the last one is the leader.

    Application processes are reused, because starting one takes longer than most test cases.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.directory = cluster.directory
        self._workers: dict[str, Worker] = {}

    def name(self, machine: int) -> str:
        leader = self.cluster.leader()
        return [*(name for name in self.cluster.names if name != leader), leader][machine]

    def worker(self, machine: int, number: int = 0, mode: str = "", **options: Any) -> Worker:
        """Return the machine's process with this number, `transaction_mode` and `OPTIONS`."""
        name = self.name(machine)
        key = repr((name, number, mode, options))
        if key not in self._workers:
            self._workers[key] = self.new_worker(name, mode, **options)
        return self._workers[key]

    def new_worker(
        self, name: str, mode: str = "", commit_timeout_s: float = 30, **options: Any
    ) -> Worker:
        if mode:
            options["transaction_mode"] = mode
        with mock.patch.dict(self.cluster.settings, COMMIT_TIMEOUT_S=commit_timeout_s):
            return self.cluster.worker(name, DATABASE_OPTIONS=json.dumps(options))

    def at_once(
        self,
        machines: tuple[int, ...],
        action: str,
        case: str,
        rounds: int = ROUNDS,
        mode: str = "",
    ) -> list[list[Any]]:
        """Run an action simultaneously in one process per item of `machines`, `rounds` times.

        Assert that the action raised no error, and return the results of each process.
        """
        workers = [
            self.worker(machine, machines[:position].count(machine), mode)
            for position, machine in enumerate(machines)
        ]
        meeting = self.directory / f"{case} meets"
        meeting.write_bytes(bytes(8 * len(workers)))
        for number, worker in enumerate(workers):
            worker.begin("at_once", action, case, rounds, str(meeting), number, len(workers))
        results = [worker.result() for worker in workers]
        errors = sum((Counter(result["errors"]) for result in results), Counter[str]())
        examples = {cls: text for result in results for cls, text in result["examples"].items()}
        assert not errors, f"{dict(errors)} of {rounds * len(workers)}: {examples}"
        return [result["gave"] for result in results]

    def see_traffic(self, case: str) -> None:
        """Wait until the first machine has received two more rows of the `traffic` fixture."""
        names = f"{case} traffic"
        seen = len(self.worker(0).call("items", names))
        wait_until(lambda: len(self.worker(0).call("items", names)) > seen + 1, "traffic")

    def prepare(self, script: str, *arguments: Any) -> Any:
        """Run a script, and wait until all machines have applied its writes."""
        result = self.worker(0).call(script, *arguments)
        self.cluster.assert_equal()
        return result

    def look(self, script: str, *arguments: Any) -> Any:
        """Run a script on a machine that has caught up with the others."""
        worker = self.worker(0)
        worker.call("catch_up")
        return worker.call(script, *arguments)

    def await_writers(self, count: int) -> None:
        """Wait until at least `count` writers hold or are waiting for a lock at the leader."""

        def writers() -> int:
            turns = self.cluster.await_status(self.cluster.leader())["turns"]
            return turns["waiting"] + turns["held"]

        wait_until(lambda: writers() >= count, f"{count} writers at the leader")

    def dismiss_workers(self) -> None:
        self._workers.clear()
        self.cluster.dismiss_workers()
