"""Fake Celery workers that consume the broker's queues on virtual time."""

from __future__ import annotations

import json
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

from celery import Task
from celery.worker import state
from django.db import transaction

from raftdjango.celery.broker import queues
from raftdjango.celery.broker.gate import TaskGate
from raftdjango.celery.broker.holder import Disposition, Holder
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, ReplicationError

TASKS = {
    "late": SimpleNamespace(acks_late=True, rate_limit=None, Strategy=Task.Strategy),
    "early": SimpleNamespace(acks_late=False, rate_limit=None, Strategy=Task.Strategy),
}


def put(name: str, queue: str = "a", priority: int = 0, *, late: bool = True) -> None:
    headers = {"task": "late" if late else "early", "id": name}
    queues.put("default", queue, {"headers": headers, "properties": {"priority": priority}})


class Request:
    """A stub with the attributes of Celery's request that the gate uses."""

    def __init__(self, held: Any) -> None:
        headers = json.loads(held.payload)["headers"]
        self.held = held
        self.id = headers["id"]
        self.task = TASKS[headers["task"]]
        self.acknowledge = self.on_failure = self.execute_using_pool = lambda: None
        self.on_success = lambda outcome: None
        self.chord = None


class Worker:
    """A fake Celery worker that drives a holder and a gate."""

    def __init__(self, world: World, size: int, prefetch: int, names: str) -> None:
        self.world = world
        self.size = size
        self.holder = Holder("default", lambda: None, lambda: world.now)
        self.holder.queues = list(names)
        self.holder.prefetch_limit = prefetch
        self.pool = SimpleNamespace(num_processes=size, is_green=False)
        self.gate = self.holder.gate = TaskGate(self.holder, self.pool, TASKS, self._run)
        self.running: list[Request] = []
        self.crashes_on = ""
        """The id of a message that kills this worker while it is decoded."""

    def step(self) -> None:
        with suppress(ReplicationError):
            self.holder.step()
        self.gate.dispatch()
        while self.holder.undelivered:
            request = Request(self.holder.undelivered.popleft())
            if request.id == self.crashes_on:
                self.world.workers.remove(self)
                return
            state.reserved_requests.add(request)
            self.gate.add(request.held, request)
            self.holder.mark_decoded(request.held)

    def _run(self, request: Request) -> None:
        self.running.append(request)
        assert len(self.running) <= self.size
        self.world.runs.append(request.id)
        if not request.task.acks_late:
            request.acknowledge()

    def finish(self, request: Request, end: Disposition = Disposition.FINISHED) -> None:
        self.running.remove(request)
        state.reserved_requests.discard(request)
        self.holder.settle(request.held, end)


class World:
    """The workers, the clock, and the fault that is injected into commits."""

    def __init__(self) -> None:
        self.now = 0.0
        self.workers: list[Worker] = []
        self.runs: list[str] = []
        self.fault = ""
        self.transactions = 0

    def add(self, size: int = 1, prefetch: int = 4, names: str = "a") -> Worker:
        self.workers.append(Worker(self, size, prefetch, names))
        return self.workers[-1]

    def pass_time(self, seconds: float, *, step_s: float = 2.0, finish: bool = False) -> None:
        for _ in range(int(seconds / step_s)):
            self.now += step_s
            for worker in self.workers:
                worker.step()
                for request in list(worker.running) if finish else ():
                    worker.finish(request)

    @contextmanager
    def atomic(self, using: str) -> Any:
        self.transactions += 1
        if self.fault == "outage":
            raise ClusterUnavailable("no majority")
        with transaction.atomic(using):
            yield
            if self.fault == "not committed":
                raise CommitUncertain("unknown")
        if self.fault == "committed":
            raise CommitUncertain("unknown")
