"""Start the sweep's project on each system, and run cases there."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from benchmarks.common.systems import RaftDjango, System
from benchmarks.sweep.case import Case, Command
from tests.support.harness import ROOT, Worker
from tests.support.waiting import TIMEOUT_S

SETTINGS = "benchmarks.sweep.project.settings"
CASE_TIMEOUT_S = 900


class Run(NamedTuple):
    seconds: float
    result: str
    profile: str


class Site:
    """The project on one system, with the application process that runs the cases.

    On raftdjango, that process is on one follower of the default database, and the background
    processes are on the other follower.
    """

    def __init__(self, kind: type[System], directory: Path, redis_ports: dict[str, str]) -> None:
        self._system = kind(directory)
        self._system.settings = SETTINGS
        shared = directory / f"{kind.name}-files"
        shared.mkdir()
        self._system.variables = {"SWEEP_DIRECTORY": str(shared), **redis_ports}
        self._log = shared / "processes.log"
        self._machines = ["n1", "n1"]
        self._replicas: list[str] = []
        self._background: dict[Command, subprocess.Popen[bytes]] = {}
        self._started = ExitStack()

    def start(self) -> None:
        self._started.callback(self._system.stop)
        if isinstance(self._system, RaftDjango):
            cluster = self._system.cluster
            cluster.files += ["cache.sqlite3", "files.sqlite3"]
            archive = cluster.directory / "archive"
            archive.mkdir(mode=0o700)
            cluster.settings["ARCHIVE"] = str(archive)
            self._system.start()
            self._machines = cluster.followers()
            others = set(cluster.names) - {self._machines[0]}
            self._replicas = [str(cluster.database(name)) for name in others]
        else:
            self._system.start()
        own, other = map(self._system.environment, self._machines)
        own["SWEEP_OTHER_MACHINE"] = json.dumps(other)
        self._worker = Worker(own, self._log, may_fork=False)
        self._started.callback(self._worker.close)
        self._started.callback(self.keep_running, ())

    def close(self) -> None:
        self._started.close()

    def keep_running(self, commands: tuple[Command, ...]) -> None:
        """Run these background processes, and stop any others."""
        for command in self._background.keys() - set(commands):
            process = self._background.pop(command)
            process.terminate()
            process.wait(TIMEOUT_S)
        for command in set(commands) - self._background.keys():
            with self._log.open("a") as log:
                self._background[command] = subprocess.Popen(
                    [sys.executable, "-m", *command],
                    env=self._system.environment(self._machines[1]),
                    cwd=ROOT,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )

    def run(self, case: Case, size: int, *, profiles: bool = False) -> Run:
        arguments = (case.name, size, self._replicas, profiles)
        return Run(**self._worker.call("run", *arguments, timeout_s=CASE_TIMEOUT_S))

    def log(self) -> str:
        """Return the tail of the output of the application processes."""
        return self._log.read_text()[-2000:]
