"""The two deployments of the sites.

One has six gunicorn workers on stock SQLite. The other has two workers on each of three nodes.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import requests

from tests.support.harness import ROOT, Cluster, Server, free_ports
from tests.support.waiting import TIMEOUT_S
from tests.system.sites.user import USERS

SETTINGS = "tests.system.sites.project.settings"


class Gunicorn(Server):
    """One web server with its workers, which is launched at once."""

    def __init__(
        self,
        environment: dict[str, str],
        workers: int,
        log: Path,
        application: str = "tests.system.sites.project.wsgi",
    ) -> None:
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        options = [f"--bind=127.0.0.1:{port}", f"--workers={workers}", "--preload"]
        options += [f"--timeout={TIMEOUT_S:.0f}", "--no-control-socket"]
        command = [sys.executable, "-m", "gunicorn", *options, application]
        super().__init__(command, port=port, log=log, environment=environment, cwd=ROOT)
        self.launch()

    def wait(self) -> None:
        """Wait until a worker answers."""
        super().wait()
        with requests.Session() as browser:
            browser.trust_env = False
            browser.get(f"{self.url}/admin/", allow_redirects=False, timeout=TIMEOUT_S)


class OneFile:
    """The deployment on stock SQLite in WAL mode."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.log = directory / "gunicorn.log"
        self.database = directory / "db.sqlite3"
        self.web: dict[str, Gunicorn] = {}
        self._serving: dict[str, str] | None = None

    def environments(self) -> dict[str, dict[str, str]]:
        own = {"DJANGO_SETTINGS_MODULE": SETTINGS, "SITES_FILE": str(self.database)}
        return {"stock": os.environ | own}

    def serve(self, variables: dict[str, str]) -> list[str]:
        """Restart the web servers if their settings have changed, and return their URLs."""
        if variables != self._serving:
            self.stop_serving()
            self._serving = variables
            machines = self.environments()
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
    """The deployment on a cluster of real raftnodes."""

    def __init__(self, directory: Path, **raftdjango: Any) -> None:
        super().__init__(directory)
        self.cluster = Cluster(directory, django_settings=SETTINGS, **raftdjango)
        self.database = self.cluster.database("n1")
        self.cluster.start()

    def adopt(self, file: Path) -> None:
        self.cluster.raftctl(self.cluster.leader(), "adopt", str(file))
        self.settle()

    def environments(self) -> dict[str, dict[str, str]]:
        return {name: self.cluster.environment(name) for name in self.cluster.names}

    def kill_leader(self, *, machine: bool) -> None:
        """Kill the leader's raftnode or whole machine, and restart it after the failover."""
        leader = self.cluster.leader()
        if machine:
            self.web[leader].kill()
        self.cluster.kill(leader)
        self.cluster.leader(*(name for name in self.cluster.names if name != leader))
        self.cluster.start(leader)
        if machine:
            self.web[leader].start()

    def settle(self) -> None:
        self.cluster.leader()
        self.cluster.assert_equal()
        self.cluster.assert_quiet_logs()

    def close(self) -> None:
        super().close()
        self.cluster.close()
