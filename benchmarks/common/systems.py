"""The systems under test: how each is started, and how a writer reaches it."""

from __future__ import annotations

import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any, ClassVar

from tests.support.harness import ROOT, Cluster, Process, free_ports
from tests.support.waiting import wait_until

SETTINGS = "benchmarks.project.settings"


def manage(environment: dict[str, str], *arguments: str) -> str:
    """Run a management command of the benchmark's project, and return its output."""
    return subprocess.run(
        [sys.executable, "-m", "django", *arguments],
        env=environment,
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    ).stdout


class System(ABC):
    """A database system under test."""

    name: ClassVar[str]
    root = ROOT
    """The checkout from which the writers run."""
    settings = SETTINGS
    """The project's settings module. It may be changed before the system starts."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / self.name
        self.directory.mkdir(parents=True)
        self.processes: dict[str, Process] = {}
        self.variables: dict[str, str] = {}
        """Further environment variables for the writers."""

    @abstractmethod
    def start(self) -> None:
        """Start the system, and create the tables."""

    @abstractmethod
    def database(self, node: str) -> dict[str, Any]:
        """Return the `DATABASES` entry with which a writer reaches a node."""

    def node_of(self, placement: str, writer: int) -> str:
        """Return the node that a writer uses."""
        return "n1"

    def environment(self, node: str) -> dict[str, str]:
        """Return the environment variables of a writer on a node."""
        return os.environ | {
            **self.variables,
            "DJANGO_SETTINGS_MODULE": self.settings,
            "BENCH_DATABASE": json.dumps(self.database(node)),
        }

    def stop(self) -> None:
        """Stop the system's processes."""
        for process in self.processes.values():
            process.send_signal(signal.SIGTERM)
        for process in self.processes.values():
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


class PlainSQLite(System):
    """Django's own backend on one local file, which syncs every commit."""

    name = "sqlite"

    def start(self) -> None:
        manage(self.environment("n1"), "migrate", "--run-syncdb", "--verbosity=0")

    def database(self, node: str) -> dict[str, Any]:
        return {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": str(self.directory / "db.sqlite3"),
            "OPTIONS": {
                "timeout": 60,
                "transaction_mode": "IMMEDIATE",
                "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL;",
            },
        }


class PostgreSQL(System):
    """A primary and two standbys, of which any one must have flushed each commit."""

    name = "postgresql"

    @staticmethod
    def programs() -> Path | None:
        """Return the newest PostgreSQL's `bin` directory, or None if it is not installed."""
        found = sorted(
            Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda p: int(p.parts[4])
        )
        if found:
            return found[-1].parent
        initdb = shutil.which("initdb")
        return Path(initdb).parent if initdb else None

    @classmethod
    def version(cls) -> str:
        """Return "PostgreSQL" and its version, or an empty string if it is not installed."""
        if (directory := cls.programs()) is None:
            return ""
        printed = subprocess.check_output([directory / "postgres", "--version"], text=True)
        return f"PostgreSQL {printed.split()[2]}"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.ports = free_ports(3)

    def start(self) -> None:
        self.start_servers(str(self.directory), self.ports[0])
        manage(self.environment("n1"), "migrate", "--run-syncdb", "--verbosity=0")

    def start_servers(self, host: str, port: int) -> None:
        """Start the primary, and the standbys, which reach it at this address."""
        bin_directory = self.programs()
        assert bin_directory is not None
        self.bin = bin_directory
        # PostgreSQL refuses to run as root.
        self.user = "postgres" if os.getuid() == 0 else pwd.getpwuid(os.getuid()).pw_name
        if os.getuid() == 0:
            shutil.chown(self.directory, self.user)
        self._run("initdb", "--auth=trust", "--username=bench", "--no-sync", "-D", self._data(0))
        common = f"unix_socket_directories = '{self.directory}'\nmax_connections = 200\nlogging_collector = off\n"
        with (self.directory / "d0" / "postgresql.conf").open("a") as file:
            file.write(common + "wal_level = replica\nmax_wal_senders = 6\n")
        self._server(0)
        for n in (1, 2):
            self._run(
                *(
                    "pg_basebackup",
                    "-h",
                    str(self.directory),
                    "-p",
                    str(self.ports[0]),
                    "-U",
                    "bench",
                ),
                *("-D", self._data(n), "-R", "-X", "stream", "--no-sync", "--checkpoint=fast"),
            )
            with (self.directory / f"d{n}" / "postgresql.auto.conf").open("a") as file:
                file.write(
                    f"primary_conninfo = 'host={host} port={port} user=bench application_name=s{n}'\n"
                )
            self._server(n)
        self._sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (s1, s2)'")
        self._sql("SELECT pg_reload_conf()")
        quorum = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        wait_until(lambda: self._sql(quorum) == "2", "two quorum standbys")

    def _data(self, n: int) -> str:
        return str(self.directory / f"d{n}")

    def _run(self, program: str, *arguments: str) -> str:
        command = [self.bin / program, *arguments]
        done = subprocess.run(
            command, user=self.user, cwd="/", check=True, capture_output=True, text=True
        )
        return done.stdout.strip()

    def _sql(self, statement: str) -> str:
        where = ("-h", str(self.directory), "-p", str(self.ports[0]), "-U", "bench")
        return self._run("psql", *where, "-d", "postgres", "-qAtc", statement)

    def _server(self, n: int) -> None:
        port = str(self.ports[n])
        with (self.directory / f"log{n}").open("w") as log:
            self.processes[f"server {n + 1}"] = subprocess.Popen(
                [self.bin / "postgres", "-D", self._data(n), "-p", port, "-h", "127.0.0.1"],
                user=self.user,
                stdout=log,
                stderr=log,
                cwd="/",
            )
        ready = [self.bin / "pg_isready", "-q", "-h", self.directory, "-p", port, "-U", "bench"]
        wait_until(lambda: subprocess.call(ready, cwd="/") == 0, f"PostgreSQL server {n + 1}")

    def stop(self) -> None:
        for process in self.processes.values():
            process.send_signal(signal.SIGINT)  # fast shutdown
        super().stop()

    def database(self, node: str) -> dict[str, Any]:
        return {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "bench",
            "HOST": str(self.directory),
            "PORT": self.ports[0],
            "CONN_MAX_AGE": None,
        }


class RaftDjango(System):
    """Three raftnodes on loopback, each in its own interpreter as in production."""

    name = "raftdjango"

    def __init__(self, directory: Path, root: Path = ROOT) -> None:
        super().__init__(directory)
        self.root = root
        self.cluster = Cluster(self.directory, forks=False, COMMIT_TIMEOUT_S=60)
        self.cluster.roots = dict.fromkeys(self.cluster.names, root)
        self.processes = self.cluster.nodes

    def start(self) -> None:
        self.cluster.django_settings = self.settings
        self.cluster.start_and_migrate()

    def stop(self) -> None:
        self.cluster.close()

    def database(self, node: str) -> dict[str, Any]:
        return {
            "ENGINE": "raftdjango.backends.sqlite3",
            "NAME": str(self.cluster.database(node)),
            "OPTIONS": {"timeout": 60},
        }

    def environment(self, node: str) -> dict[str, str]:
        return self.cluster.environment(node) | super().environment(node)

    def node_of(self, placement: str, writer: int) -> str:
        names = self.cluster.names
        if placement == "spread":
            return names[writer % len(names)]
        leader = next(found for name in names if (found := self.cluster.status(name).get("leader")))
        return leader if placement == "leader" else names[(names.index(leader) + 1) % len(names)]


SYSTEMS: tuple[type[System], ...] = (PlainSQLite, PostgreSQL, RaftDjango)
