"""The shop on three machines, with raftdjango or PostgreSQL behind its web servers.

Each proxy, web server and raftnode calls `setsid()`, as it would under systemd. Linux's autogroup
scheduling then divides the CPU time between the services rather than between their threads.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from benchmarks.pages import sites as pages
from benchmarks.pages.network import HOST
from benchmarks.rush.machines import Machine
from raftdjango.conf import RELEASE_VARIABLE
from tests.support.harness import ROOT, Cluster, free_ports
from tests.support.waiting import wait_until

HOSTS = {"n1": "127.0.0.11", "n2": "127.0.0.12", "n3": "127.0.0.13"}
PROJECT = Path(__file__).with_name("project")
POSTGRESQL_THREADS = 6
ACTIVITY_DELAY_S = 1.3
"""The time within which the members report their activity to each other."""


class Site(ABC):
    """One system's site, which serves any number of rushes."""

    root = ROOT

    def __init__(self, setup: pages.Setup) -> None:
        self.setup = setup
        self.directory = setup.directory
        (self.port,) = free_ports(1)
        self.machines: list[Machine] = []
        self.server = ""
        self.session = ""
        self._started = ExitStack()

    @abstractmethod
    def _start_database(self) -> None:
        """Start the database's processes, and register their cleanup with `_started`."""

    @abstractmethod
    def _configure(self, machine: Machine) -> None:
        """Set the command of a machine's web server."""

    @abstractmethod
    def _environment(self, name: str) -> dict[str, str]:
        """Return the environment variables of a machine's processes."""

    def variables(self, settings: dict[str, Any]) -> dict[str, str]:
        return {
            "PYTHONPATH": os.pathsep.join(map(str, (self.root, PROJECT, pages.PROJECT))),
            "DJANGO_SETTINGS_MODULE": "rush_site.settings",
            "SHOP_SETTINGS": json.dumps(settings),
            "SECRET_KEY": "benchmarks",
            "RUSH_SERVER": self.server,
        }

    def start(self) -> None:
        self.setup.network.set_round_trip(0)
        self._start_database()
        fill = [sys.executable, "-m", "shop.fill"]
        output = subprocess.check_output(fill, env=self._environment("n1"), cwd=self.root)
        self.session = output.decode().strip()
        for name, host in HOSTS.items():
            machine = Machine(name, host, self.port, self.directory / name)
            self.machines.append(self._started.enter_context(closing(machine)))

    def close(self) -> None:
        self._started.close()

    def serve(self, server: str) -> None:
        """Replace all web servers and proxies, which also discards any backlog."""
        self.server = server
        for machine in self.machines:
            machine.stop()
        for machine in self.machines:
            machine.web.environment |= self._environment(machine.name)
            self._configure(machine)
            machine.web.start(machine.command, own_session=True)
        self.settle()
        for machine in self.machines:
            machine.web.fetch("/raft/health")
        for machine in self.machines:
            machine.caddy.start(own_session=True)

    def processes(self) -> dict[str, list[int]]:
        """Return the ids of the main processes, by their role."""
        return {
            "web servers": [machine.web.process.pid for machine in self.machines],
            "proxies": [machine.caddy.process.pid for machine in self.machines],
        }

    def written(self, page: str, first: int, last: int) -> list[int]:
        """Return the numbers of the visits in this range whose writes exist."""
        path = f"/written/{page}/{first}/{last}"
        return json.loads(self.machines[0].web.fetch(path, headers={"X-Forwarded-Proto": "https"}))

    def settle(self) -> None:  # noqa: B027
        """Restart any raftnode that has lost power, and wait until all machines are in sync."""

    def compare_databases(self) -> None:  # noqa: B027
        """Raise `NotEqual` if the machines' databases differ in any row."""

    def counters(self) -> Counter[str]:
        """Return the running totals `terms`, `holds` and `held_s` of all replicated databases."""
        return Counter()


class PostgreSQL(Site):
    """A primary and two quorum standbys that serve local reads, under gunicorn's threads."""

    def _start_database(self) -> None:
        self._database = pages.PostgreSQLWithLocalReads("db", self.setup)
        self._started.callback(self._database.stop)
        self._database.start_database()

    def _environment(self, name: str) -> dict[str, str]:
        return os.environ | self.variables(self._database.settings(name))

    def _configure(self, machine: Machine) -> None:
        machine.command = [
            *(sys.executable, "-m", "gunicorn", "rush_site.applications:wsgi", "--preload"),
            f"--workers={self.setup.workers}",
            f"--threads={POSTGRESQL_THREADS}",
            "--timeout=60",
        ]


class RaftDjango(Site):
    """A site that runs the sources in `root`, and the configuration that they generate."""

    def __init__(self, setup: pages.Setup, root: Path) -> None:
        super().__init__(setup)
        self.root = root
        deploy = {"PORT": self.port, "PROXY_PORT": free_ports(1)[0], "WORKERS": setup.workers}
        self.cluster = _Cluster(self, DEPLOY=deploy)

    def _start_database(self) -> None:
        cluster = self._started.enter_context(self.cluster)
        tls = self.directory / "tls"
        for name, host in HOSTS.items():
            (port,) = free_ports(1)
            cluster.listen[name] = f"{HOST}:{port}"
            cluster.urls[name] = f"https://{host}:{self.setup.network.route(port, host)}"
            cluster.own_settings[name] = {
                "CA_FILE": f"{tls}/ca.crt",
                "CERT_FILE": f"{tls}/{name}.crt",
                "KEY_FILE": f"{tls}/{name}.key",
            }
        for name in ("archive", "backups"):
            (self.directory / name).mkdir()
        self._manage("raftcerts", str(tls))
        cluster.start()
        cluster.leader()

    def _manage(self, *arguments: str) -> None:
        done = self.cluster.manage("n1", *arguments)
        assert done.returncode == 0, done.stdout + done.stderr

    def _environment(self, name: str) -> dict[str, str]:
        return self.cluster.environment(name)

    def _configure(self, machine: Machine) -> None:
        units = self.directory / f"units-{self.server}"
        if not units.exists():
            self._manage("raftctl", "systemd", str(units), "--user=shop")
        machine.install(units)

    def processes(self) -> dict[str, list[int]]:
        raftnodes = [node.pid for node in self.cluster.nodes.values()]
        return super().processes() | {"raftnodes": raftnodes}

    def cut_power(self, alias: str) -> None:
        """Silence the leader's machine. Killing it would close its connections and alert peers."""
        leader = wait_until(lambda: self.cluster.status("n1", alias).get("leader"), "a leader")
        self.machines[self.cluster.names.index(leader)].freeze()
        self.cluster.signal(signal.SIGSTOP, leader)

    def settle(self) -> None:
        for machine in self.machines:
            if not machine.has_power:
                self.cluster.kill(machine.name)
                self.cluster.start(machine.name)
                machine.has_power = True
        self.cluster.settle(*HOSTS)

    def compare_databases(self) -> None:
        self.cluster.assert_equal()

    def counters(self) -> Counter[str]:
        time.sleep(ACTIVITY_DELAY_S)
        name = next(machine.name for machine in self.machines if machine.has_power)
        totals: Counter[str] = Counter()
        for alias in self.cluster.databases:
            totals["terms"] += self.cluster.await_status(name, alias)["term"]
            with closing(self.cluster.client(name, alias)) as client:
                for tally in client.activity(timeout_s=60)["callers"].values():
                    totals.update(holds=tally["holds"], held_s=tally["held_s"])
        return totals


class _Cluster(Cluster):
    def __init__(self, site: RaftDjango, **settings: Any) -> None:
        super().__init__(site.directory, forks=False, **settings)
        self.roots = dict.fromkeys(self.names, site.root)
        self.files += ["cache.sqlite3", "files.sqlite3"]
        self._site = site

    def _process_setup(self, name: str) -> Callable[[], object]:
        return os.setsid

    def environment(self, name: str) -> dict[str, str]:
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self.database(name))}
        variables = self._site.variables({"DATABASES": {"default": database}})
        return super().environment(name) | variables | {RELEASE_VARIABLE: "benchmark"}
