"""The shop on three machines, each of which runs Caddy, a web server and a database system.

raftdjango runs with the settings that `init` writes and the configuration that a deploy generates.

Each proxy, web server and raftnode calls `setsid()`, as it would under systemd. Linux's autogroup
scheduling then divides the CPU time between the services rather than between their threads.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common import systems
from benchmarks.pages.machines import Machine
from benchmarks.pages.network import HOST, Network
from raftdjango.conf import RELEASE_VARIABLE
from tests.support.harness import ROOT, Cluster, free_ports
from tests.support.harness.releases import add_moved_packages, unpack
from tests.support.waiting import wait_until

HOSTS = {"n1": "127.0.0.11", "n2": "127.0.0.12", "n3": "127.0.0.13"}
MACHINES = tuple(HOSTS)
PROJECT = Path(__file__).with_name("project")
WORKERS = 4
"""The number of web processes that a deploy chooses for a machine with two cores and 2 GB."""
THREADS = 6
"""The number of threads in each web process of the systems that raftdjango is compared with."""
RESTART_DELAY_S = 1
"""The time after which systemd restarts a raftnode that has died."""
ACTIVITY_DELAY_S = 1.3
"""The time within which the members report their activity to each other."""


@dataclass(frozen=True)
class Setup:
    """The configuration that all sites share."""

    directory: Path
    network: Network
    workers: int
    """The number of web processes on each machine."""
    urlconf: str = "shop.urls"
    payment_ms: float | None = None
    """The time that a payment takes in `shop.waiting`."""
    counts_calls: bool = False
    """Whether raftdjango's responses report their calls to the raftnode. This requires WSGI."""


def source_directory(checkout: str, scratch: Path) -> Path:
    """Return the sources of `checkout`, a directory or a release to unpack in `scratch`."""
    root = Path(checkout).resolve()
    if (root / "raftdjango").is_dir():
        return root
    root = unpack(checkout, Path(tempfile.mkdtemp(dir=scratch)))
    add_moved_packages(root)
    return root


def source_directories(compared: list[str], scratch: Path) -> dict[str, Path]:
    """Return the sources of this checkout and of the compared checkouts, by name."""
    others = {Path(item).resolve().name: source_directory(item, scratch) for item in compared}
    return {"current": ROOT} | others


class Site(ABC):
    """The shop on one database system."""

    root = ROOT
    """The checkout from which the site imports raftdjango."""
    has_network = True

    def __init__(self, name: str, setup: Setup) -> None:
        self.name = name
        self.setup = setup
        # The site's name could be too long for the path of a socket.
        self.directory = Path(tempfile.mkdtemp(dir=setup.directory))
        self.directory.chmod(0o755)  # PostgreSQL may run as another user.
        self._secret_key = secrets.token_urlsafe(50)
        (self.port,) = free_ports(1)
        self.machines = [
            Machine(node, host, self.port, self.directory / "web" / node)
            for node, host in HOSTS.items()
        ]
        self.server = ""
        self.session = ""
        self._started = ExitStack()

    @abstractmethod
    def _start_database(self) -> None:
        """Start the database's processes, and register their cleanup with `_started`."""

    @abstractmethod
    def settings(self, name: str) -> dict[str, Any]:
        """Return a machine's `DATABASES`, and any other values that `shop.settings` needs."""

    @property
    def has_site_defaults(self) -> bool:
        """Whether the release needs `defaults=` for an access log and a current Caddy."""
        return (self.root / "raftdjango/settings/site_defaults.py").exists()

    @property
    def supports_current_caddy(self) -> bool:
        """Whether the release can run its proxy with a Caddy that it has downloaded."""
        return (self.root / "raftdjango/hosting/deploy/remote/caddy_download.py").exists()

    def _configure(self, machine: Machine) -> None:
        """Set the command of a machine's web server."""
        machine.command = [
            *(sys.executable, "-m", "gunicorn", "shop.applications:wsgi", "--preload"),
            f"--workers={self.setup.workers}",
            f"--threads={THREADS}",
            "--timeout=60",
        ]

    def _environment(self, name: str) -> dict[str, str]:
        """Return the environment variables of a machine's processes."""
        return os.environ | self.variables(name)

    def variables(self, name: str) -> dict[str, str]:
        settings = self.settings(name) | {
            "ROOT_URLCONF": self.setup.urlconf,
            "PAYMENT_MS": self.setup.payment_ms,
            "COUNTS_CALLS": self.setup.counts_calls,
            "SERVER": self.server,
        }
        return {
            "PYTHONPATH": os.pathsep.join(map(str, (self.root, PROJECT))),
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_SETTINGS": json.dumps(settings),
            "SECRET_KEY": self._secret_key,
        }

    def start(self) -> None:
        """Start and fill the database. Call `serve()` afterwards."""
        self._start_database()
        self.session = self.run_module("n1", "shop.fill")

    def run_module(self, name: str, *arguments: str) -> str:
        """Run a module of the shop on a machine, and return its output."""
        command = [sys.executable, "-m", *arguments]
        return subprocess.check_output(
            command, env=self._environment(name), cwd=self.root, text=True
        ).strip()

    def close(self) -> None:
        with self._started:
            for machine in self.machines:
                machine.close()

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
        # A new cluster spreads its leaders, and a node is briefly not ready during each transfer.
        for machine in self.machines:
            wait_until(machine.web.is_healthy, f"{machine.name} to pass its health check")
        for machine in self.machines:
            if self.supports_current_caddy:
                machine.caddy.use_current_version()
            machine.caddy.start(own_session=True)

    def log(self) -> str:
        """Return the tail of each web server's log."""
        return "\n".join(machine.web.log.read_text()[-2000:] for machine in self.machines)

    def processes(self) -> dict[str, list[int]]:
        """Return the ids of the main processes, by their role."""
        return {
            "web servers": [machine.web.process.pid for machine in self.machines],
            "proxies": [machine.caddy.process.pid for machine in self.machines],
        }

    def restore_leader(self) -> bool:
        """Make the first machine the leader. Return whether another machine was the leader."""
        return False

    def settle(self) -> None:  # noqa: B027
        """Restart any raftnode that has lost power, and wait until all machines are in sync."""

    def compare_databases(self) -> None:  # noqa: B027
        """Raise `NotEqual` if the machines' databases differ in any row."""

    def counters(self) -> Counter[str]:
        """Return the running totals `terms`, `holds` and `held_s` of all replicated databases."""
        return Counter()


class PlainSQLite(Site):
    """All three web servers on one plain SQLite file. Nothing is replicated."""

    has_network = False

    def _start_database(self) -> None:
        self._file = systems.PlainSQLite(self.directory)

    def settings(self, name: str) -> dict[str, Any]:
        return {"DATABASES": {"default": self._file.database(name) | {"CONN_MAX_AGE": None}}}


class PostgreSQL(Site):
    """A primary and two quorum standbys. All queries go to the primary."""

    def _start_database(self) -> None:
        self._servers = systems.PostgreSQL(self.directory)
        self._started.callback(self._servers.stop)
        self._primary = {"HOST": HOST, "PORT": self.setup.network.route(self._servers.ports[0])}
        self._servers.start_servers(HOST, self._primary["PORT"])

    def settings(self, name: str) -> dict[str, Any]:
        local = self._servers.database(name)
        if name == MACHINES[0]:
            return {"DATABASES": {"default": local}}
        standby = local | {"PORT": self._servers.ports[MACHINES.index(name)]}
        return {"DATABASES": {"default": local | self._primary, "standby": standby}}


class PostgreSQLWithLocalReads(PostgreSQL):
    """PostgreSQL, with reads outside transactions routed to the machine's own standby."""

    def settings(self, name: str) -> dict[str, Any]:
        routers = [] if name == MACHINES[0] else ["shop.routers.ReadFromStandby"]
        return super().settings(name) | {"DATABASE_ROUTERS": routers}


class RaftDjango(Site):
    """A site that runs the sources in `root`, and the configuration that they generate.

    `settings` are added to `RAFTDJANGO`.
    """

    def __init__(self, name: str, setup: Setup, root: Path = ROOT, **settings: Any) -> None:
        super().__init__(name, setup)
        self.root = root
        deploy = {"PORT": self.port, "PROXY_PORT": free_ports(1)[0], "WORKERS": setup.workers}
        self.cluster = _Cluster(self, DEPLOY=deploy, **settings)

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

    def settings(self, name: str) -> dict[str, Any]:
        path = str(self.cluster.database(name))
        return {
            "DATABASES": {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": path}},
            # Releases 0.7 to 0.9 accept this version. Their later values differ only in containers.
            "PRODUCTION": {"defaults": "0.7"} if self.has_site_defaults else {},
        }

    def restore_leader(self) -> bool:
        if self.cluster.leader() == MACHINES[0]:
            return False
        for machine in MACHINES:
            self.cluster.await_ready(machine)
        self.cluster.raftctl(MACHINES[0], "transfer", MACHINES[0])
        return True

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
        leader = self._leader_of(alias)
        self.machines[self.cluster.names.index(leader)].freeze()
        self.cluster.signal(signal.SIGSTOP, leader)

    def kill_leader(self, alias: str) -> None:
        """Kill the leader's raftnode, and start it again as systemd would."""
        leader = self._leader_of(alias)
        self.cluster.kill(leader)
        time.sleep(RESTART_DELAY_S)
        self.cluster.start(leader)

    def restart_raftnodes(self) -> None:
        """Restart one raftnode after another, without diverting the visitors."""
        for name in MACHINES:
            self.cluster.restart_with(name, self.root)
            self.cluster.await_ready(name)

    def _leader_of(self, alias: str) -> str:
        return wait_until(lambda: self.cluster.status("n1", alias).get("leader"), "a leader")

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


class Sharded(RaftDjango):
    """A raftdjango site with a sharded shop. A page's shard key is its product."""

    def __init__(self, setup: Setup, count: int, **settings: Any) -> None:
        super().__init__(f"{count} shards", setup, **settings)
        self._count = count
        self.cluster.files += [f"shard_{name}.sqlite3" for name in ("keys", *range(count))]

    def settings(self, name: str) -> dict[str, Any]:
        return super().settings(name) | {"SHARDS": self._count}


class _Cluster(Cluster):
    def __init__(self, site: RaftDjango, **settings: Any) -> None:
        super().__init__(site.directory, forks=False, **settings)
        self.roots = dict.fromkeys(self.names, site.root)
        self.files += ["cache.sqlite3", "files.sqlite3"]
        self._site = site

    def _process_setup(self, name: str) -> Callable[[], object]:
        return os.setsid

    def environment(self, name: str) -> dict[str, str]:
        variables = self._site.variables(name)
        return super().environment(name) | variables | {RELEASE_VARIABLE: "benchmark"}


SITES: dict[str, type[Site]] = {
    "sqlite": PlainSQLite,
    "postgresql": PostgreSQL,
    "postgresql-local": PostgreSQLWithLocalReads,
    "raftdjango": RaftDjango,
}
