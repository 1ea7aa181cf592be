"""Where the project runs: six gunicorn workers on one stock file, or two on each of three nodes."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import requests

from tests.cluster.harness import PATIENCE_S, ROOT, Cluster, free_ports, wait_until
from tests.sites.user import USERS

SETTINGS = "tests.sites.project.settings"


class Gunicorn:
    """One web server with its workers."""

    def __init__(self, environment: dict[str, str], workers: int, log: Path) -> None:
        (self._port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self._port}"
        self._environment, self._workers, self._log = environment, workers, log
        self.start()

    def start(self) -> None:
        options = [f"--bind=127.0.0.1:{self._port}", f"--workers={self._workers}", "--preload"]
        options += [f"--timeout={PATIENCE_S:.0f}", "--no-control-socket"]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "gunicorn", *options, "tests.sites.project.wsgi"],
                cwd=ROOT,
                env=self._environment,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def wait(self) -> None:
        """Wait until a worker answers."""

        def listens() -> bool:
            assert self._process.poll() is None, self._log.read_text()[-3000:]
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self._port)) == 0

        wait_until(listens, "gunicorn")
        with requests.Session() as browser:
            browser.trust_env = False
            browser.get(f"{self.url}/admin/", allow_redirects=False, timeout=PATIENCE_S)

    def kill(self) -> None:
        if self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


class OneFile:
    """Stock SQLite in WAL mode."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.log = folder / "gunicorn.log"
        self.database = folder / "db.sqlite3"
        self.web: dict[str, Gunicorn] = {}
        self._serving: dict[str, str] | None = None

    def environments(self) -> dict[str, dict[str, str]]:
        own = {"DJANGO_SETTINGS_MODULE": SETTINGS, "SITES_FILE": str(self.database)}
        return {"stock": os.environ | own}

    def serve(self, variables: dict[str, str]) -> list[str]:
        """Restart the web servers if they have other settings than these, and return their URLs."""
        if variables != self._serving:
            self.stop_serving()
            self._serving, machines = variables, self.environments()
            for name, environment in machines.items():
                self.web[name] = Gunicorn(environment | variables, USERS // len(machines), self.log)
            for server in self.web.values():
                server.wait()
        return [server.url for server in self.web.values()]

    def stop_serving(self) -> None:
        for server in self.web.values():
            server.kill()

    def settle(self) -> None:
        """Wait until `database` holds every write."""

    def close(self) -> None:
        self.stop_serving()


class ThreeNodes(OneFile):
    """A cluster of real raftnodes."""

    def __init__(self, folder: Path, **raftdjango: Any) -> None:
        super().__init__(folder)
        self.cluster = Cluster(folder, **raftdjango)
        self.cluster.django_settings = SETTINGS
        self.database = self.cluster.database("n1")
        self.cluster.start()

    def adopt(self, file: Path) -> None:
        leader = self.cluster.leader()
        done = self.cluster.manage(leader, "raftctl", "adopt", str(file))
        assert done.returncode == 0, done.stdout + done.stderr
        self.settle()

    def environments(self) -> dict[str, dict[str, str]]:
        return {name: self.cluster.environment(name) for name in self.cluster.names}

    def kill_leader(self, *, machine: bool) -> None:
        """Kill the leader's raftnode, or its whole machine, and start it again once another leads."""
        leader = self.cluster.leader()
        if machine:
            self.web[leader].kill()
        self.cluster.kill(leader)
        self.cluster.leader(*(name for name in self.cluster.names if name != leader))
        self.cluster.start(leader)
        if machine:
            self.web[leader].start()
            self.web[leader].wait()

    def settle(self) -> None:
        self.cluster.leader()
        self.cluster.assert_equal()
        self.cluster.assert_quiet_logs()

    def close(self) -> None:
        super().close()
        self.cluster.close()
