"""A cluster whose machines also run Celery: schedulers, workers, and a broker that they share."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from tests.support.harness import Cluster, Process, Worker
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.celery.brokers import Broker, Itself


class Machines(Cluster):
    """A cluster whose machines can each run a Celery beat and a Celery worker."""

    def __init__(self, directory: Path, broker: Broker | Itself, **options: Any) -> None:
        self.notes_file = directory / "notes"
        self.broker = broker
        """The broker that newly started processes will use."""
        super().__init__(directory, django_settings="tests.support.shop.settings", **options)
        self.fast: dict[str, Any] = {}
        """The start time and speed of the clock in `tests.support.shop.fast`."""
        self.processes: dict[tuple[str, str], Process] = {}
        self._lasting_workers: dict[str, Worker] = {}

    def environment(self, name: str) -> dict[str, str]:
        return super().environment(name) | {
            "CELERY_SETTINGS": json.dumps(self.broker.settings),
            "NOTES": str(self.notes_file),
            "FAST": json.dumps(self.fast),
        }

    def run(self, kind: str, *names: str, options: tuple[str, ...] = ()) -> None:
        """Start `beat` or `worker` on the named machines, or by default on all machines."""
        for name in names or self.names:
            own = ["--pidfile="] if kind == "beat" else ["-n", name, "--concurrency=1"]
            command = [
                "celery",
                "-A",
                "tests.support.shop",
                kind,
                "--loglevel",
                "INFO",
                *own,
                *options,
            ]
            self.processes[kind, name] = self.spawn(name, command, log=f"{kind}.log")

    def stop_process(self, kind: str, name: str) -> None:
        """Send SIGTERM to a machine's `beat` or `worker`, and wait until it has exited."""
        process = self.processes.pop((kind, name))
        process.terminate()
        process.wait(TIMEOUT_S)

    def kill_process(self, kind: str, name: str) -> None:
        """Send SIGKILL to a machine's `beat` or `worker`, and wait until it has exited."""
        process = self.processes.pop((kind, name))
        process.kill()
        process.wait()

    def notes(self, kind: str) -> list[dict[str, Any]]:
        """Return the records of this kind that tasks have written."""
        if not self.notes_file.exists():
            return []
        # On Linux, a reader may see only the first part of a write that spans two pages.
        *whole, _ = self.notes_file.read_text().split("\n")
        return [note for note in map(json.loads, whole) if note["kind"] == kind]

    def runs(self, name: str) -> list[dict[str, Any]]:
        """Return the recorded runs of the `tick` task that have this name."""
        return [run for run in self.notes("run") if run["name"] == name]

    def call(self, name: str, script: str, *arguments: Any) -> Any:
        """Run a script on a machine, in a worker that is reused by later calls."""
        if name not in self._lasting_workers:
            self._lasting_workers[name] = self.worker(name)
        return self._lasting_workers[name].call(script, *arguments)

    def active(self) -> str:
        """Wait until the active scheduler is a running process, and return its machine's name."""

        def living() -> str:
            said = self.call(self.names[0], "active_scheduler")
            found = re.match(r"(\w+) \(process (\d+)\)", said)
            if found is None:
                return ""
            process = self.processes.get(("beat", found[1]))
            return found[1] if process and process.pid == int(found[2]) else ""

        return str(wait_until(living, "an active scheduler"))
