"""The shop on each database system: a gunicorn on each machine, and the database behind them.

The first machine has PostgreSQL's primary, or raftdjango's leader.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common import systems
from benchmarks.pages.network import HOST, Network
from tests.support.harness import ROOT, Cluster
from tests.support.harness.releases import unpack
from tests.support.waiting import wait_until

MACHINES = ("n1", "n2", "n3")
PROJECT = Path(__file__).with_name("project")


@dataclass(frozen=True)
class Setup:
    """The configuration that all sites share."""

    directory: Path
    network: Network
    workers: int
    """The number of gunicorn's workers on each machine."""
    conn_max_age: int | None
    payment_ms: float | None = None
    """The time that a payment takes. If it is set, the sites serve `shop.waiting`."""


def source_directory(checkout: str, scratch: Path) -> Path:
    """Return the sources of `checkout`, a directory or a release to unpack in `scratch`."""
    root = Path(checkout).resolve()
    if (root / "raftdjango").is_dir():
        return root
    return unpack(checkout, Path(tempfile.mkdtemp(dir=scratch)))


class Site(ABC):
    """The shop on one database system."""

    root = ROOT
    """The checkout from which the site imports raftdjango."""
    has_network = True

    def __init__(self, name: str, setup: Setup) -> None:
        self.name = name
        self.setup = setup
        self.directory = setup.directory / name
        self.directory.mkdir()
        self.session = ""
        self._started = ExitStack()

    @abstractmethod
    def start_database(self) -> None:
        """Start the database's processes, and register their cleanup with `_started`."""

    @abstractmethod
    def settings(self, machine: str) -> dict[str, Any]:
        """Return `DATABASES`, and `DATABASE_ROUTERS` if the machine has any."""

    def restore_leader(self) -> bool:
        """Make the first machine the leader again. Return whether it had lost leadership."""
        return False

    def compare_databases(self) -> None:  # noqa: B027
        """Raise an error if the machines' databases differ in any row."""

    def start(self) -> None:
        self.start_database()
        servers = {machine: self._serve(machine) for machine in MACHINES}
        fill = [sys.executable, "-m", "shop.fill"]
        output = subprocess.check_output(fill, env=self.environment("n1"), cwd=self.root, text=True)
        self.session = output.strip()
        for machine, server in servers.items():
            last = self.socket(machine, self.setup.workers - 1)
            wait_until(lambda s=server, p=last: p.exists() or s.poll() is not None, "gunicorn")
            assert server.poll() is None, self.log()

    def stop(self) -> None:
        self._started.close()

    def socket(self, machine: str, worker: int) -> Path:
        """Return the Unix socket on which one worker serves HTTP."""
        return self.directory / f"{machine}.{worker}"

    def log(self) -> str:
        """Return the tail of the web servers' log."""
        return (self.directory / "web.log").read_text()[-3000:]

    def environment(self, machine: str) -> dict[str, str]:
        settings = self.settings(machine) | {"PAYMENT_MS": self.setup.payment_ms}
        for database in settings["DATABASES"].values():
            database["CONN_MAX_AGE"] = self.setup.conn_max_age
        return os.environ | {
            "PYTHONPATH": os.pathsep.join(map(str, (self.root, PROJECT))),
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_SETTINGS": json.dumps(settings),
        }

    def _serve(self, machine: str) -> subprocess.Popen[bytes]:
        workers = self.setup.workers
        command = [
            *(sys.executable, "-m", "gunicorn", "--config=python:shop.serving"),
            f"--workers={workers}",
            *(f"--bind=unix:{self.socket(machine, n)}" for n in range(workers)),
        ]
        with (self.directory / "web.log").open("ab") as log:
            server = subprocess.Popen(
                command, env=self.environment(machine), cwd=self.root, stdout=log, stderr=log
            )
        self._started.callback(server.wait)
        self._started.callback(server.terminate)
        return server


class PlainSQLite(Site):
    """All three gunicorns on one plain SQLite file. Nothing is replicated."""

    has_network = False

    def start_database(self) -> None:
        self._file = systems.PlainSQLite(self.directory)

    def settings(self, machine: str) -> dict[str, Any]:
        return {"DATABASES": {"default": self._file.database(machine)}}


class PostgreSQL(Site):
    """A primary and two quorum standbys. All queries go to the primary."""

    def start_database(self) -> None:
        self._servers = systems.PostgreSQL(self.directory)
        self._started.callback(self._servers.stop)
        self._primary = {"HOST": HOST, "PORT": self.setup.network.route(self._servers.ports[0])}
        self._servers.start_servers(HOST, self._primary["PORT"])

    def settings(self, machine: str) -> dict[str, Any]:
        local = self._servers.database(machine)
        if machine == MACHINES[0]:
            return {"DATABASES": {"default": local}}
        standby = local | {"PORT": self._servers.ports[MACHINES.index(machine)]}
        return {"DATABASES": {"default": local | self._primary, "standby": standby}}


class PostgreSQLWithLocalReads(PostgreSQL):
    """PostgreSQL, with reads outside transactions routed to the machine's own standby."""

    def settings(self, machine: str) -> dict[str, Any]:
        routers = [] if machine == MACHINES[0] else ["shop.routers.ReadFromStandby"]
        return super().settings(machine) | {"DATABASE_ROUTERS": routers}


class RaftDjango(Site):
    """Three raftnodes from the checkout in `root`. `settings` are added to `RAFTDJANGO`."""

    def __init__(self, name: str, setup: Setup, root: Path = ROOT, **settings: Any) -> None:
        super().__init__(name, setup)
        self.root = root
        self.cluster = _ShopCluster(self, **settings)

    def start_database(self) -> None:
        cluster = self._started.enter_context(self.cluster)
        for machine in MACHINES:
            port = cluster.urls[machine].rpartition(":")[2]
            cluster.listen[machine] = f"{HOST}:{port}"
            cluster.urls[machine] = f"http://{HOST}:{self.setup.network.route(int(port))}"
        cluster.start()
        self.restore_leader()

    def settings(self, machine: str) -> dict[str, Any]:
        path = str(self.cluster.database(machine))
        return {"DATABASES": {"default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": path}}}

    def environment(self, machine: str) -> dict[str, str]:
        return self.cluster.environment(machine)

    def restore_leader(self) -> bool:
        if self.cluster.leader() == MACHINES[0]:
            return False
        for machine in MACHINES:
            self.cluster.await_ready(machine)
        self.cluster.raftctl(MACHINES[0], "transfer", MACHINES[0])
        return True

    def compare_databases(self) -> None:
        self.cluster.assert_equal()


class Sharded(RaftDjango):
    """A raftdjango site with a sharded shop. A page's shard key is its product."""

    def __init__(self, setup: Setup, count: int, **settings: Any) -> None:
        super().__init__(f"{count} shards", setup, **settings)
        self._count = count
        self.cluster.files += [f"shard_{name}.sqlite3" for name in ("keys", *range(count))]

    def settings(self, machine: str) -> dict[str, Any]:
        return super().settings(machine) | {"SHARDS": self._count}


class _ShopCluster(Cluster):
    def __init__(self, site: RaftDjango, **settings: Any) -> None:
        super().__init__(site.directory, forks=False, **settings)
        self.roots = dict.fromkeys(self.names, site.root)
        self._site = site

    def environment(self, name: str) -> dict[str, str]:
        return super().environment(name) | Site.environment(self._site, name)


SITES: dict[str, type[Site]] = {
    "sqlite": PlainSQLite,
    "postgresql": PostgreSQL,
    "postgresql-local": PostgreSQLWithLocalReads,
    "raftdjango": RaftDjango,
}
