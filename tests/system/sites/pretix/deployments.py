"""The two deployments of pretix.

One has a single machine with stock SQLite and Redis. The other has three machines that use
raftdjango instead of both.
"""

from __future__ import annotations

import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import redis

from tests.support.harness import ROOT, STEADY, Cluster, Server
from tests.support.sources import libraries
from tests.support.waiting import wait_until, wait_while, why_unapplied
from tests.system.celery.brokers import Redis
from tests.system.init.checkout import Checkout, stop_raftnode
from tests.system.sites.servers import Gunicorn
from tests.system.sites.user import USERS

SETTINGS = "tests.system.sites.pretix.settings"
COMMAND_TIMEOUT_S = 3600
"""pretix has several hundred migrations, which take many minutes on a busy machine."""
NODE_SETTINGS = STEADY | {"COMMIT_TIMEOUT_S": 30}
"""A write timeout that is longer than an election."""
RUNPERIODIC = ["runperiodic", "--verbosity=2"]
MACHINE_SETTINGS = """
import json, os
from production import *

CELERY_TASK_ACKS_LATE = True
CELERY_TASK_REJECT_ON_WORKER_LOST = True

# The harness chooses the timeouts, and its buyers use plain HTTP.
RAFTDJANGO |= json.loads(os.environ["CLUSTER_NODE"])["raftdjango"]
SECURE_SSL_REDIRECT = False
"""


def configuration(data_directory: Path, broker: str, result_backend: str) -> dict[str, str]:
    """Return the environment variables that select pretix's packages and configure it."""
    packages = libraries(Path(__file__).with_name("requirements.txt"))
    return {
        "PYTHONPATH": os.pathsep.join([str(packages), str(ROOT)]),
        "DJANGO_SETTINGS_MODULE": SETTINGS,
        "PRETIX_CONFIG_FILE": os.devnull,  # Otherwise pretix reads /etc/pretix/pretix.cfg.
        "PRETIX_PRETIX_DATADIR": str(data_directory),
        "PRETIX_PRETIX_URL": "http://127.0.0.1",
        "PRETIX_DJANGO_SECRET": "the same on all machines",
        "PRETIX_CELERY_BROKER": broker,
        "PRETIX_CELERY_BACKEND": result_backend,
    }


class Celery(Server):
    """A Celery worker or scheduler, which is launched at once. It is up when it logs `banner`."""

    def __init__(
        self, arguments: Sequence[str], banner: str, environment: dict[str, str], log: Path
    ) -> None:
        command = [sys.executable, "-m", "celery", "--app=pretix.celery_app", *arguments]
        super().__init__(
            [*command, "--loglevel=INFO"], port=0, log=log, environment=environment, cwd=log.parent
        )
        self._banner = banner
        log.touch()
        self._earlier_output = len(log.read_text())
        self.launch()

    def answers(self) -> bool:
        return self._banner in self.log.read_text()[self._earlier_output :]


class Machine:
    """The pretix processes of one machine, which share a data directory."""

    def __init__(self, environment: dict[str, str], *, workers: int, beat: bool) -> None:
        self.directory = Path(environment["PRETIX_PRETIX_DATADIR"])
        self._environment = environment
        self._workers = workers
        self._beat = beat
        self._servers: list[Server] = []
        self.url: str | None = None
        """The URL of the web server, unless the machine is down."""

    def run(self, module: str, *arguments: str) -> str:
        """Run a Python module, assert that it succeeds, and return its output."""
        done = subprocess.run(
            [sys.executable, "-m", module, *arguments],
            env=self._environment,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        with (self.directory / "commands.log").open("a") as log:
            log.write(done.stdout)
        assert done.returncode == 0, done.stdout[-5000:]
        return done.stdout

    def manage(self, *arguments: str) -> str:
        return self.run("pretix", *arguments)

    def launch(self) -> None:
        """Start the web server and Celery without waiting for them."""
        log = self.directory / "gunicorn.log"
        web = Gunicorn(self._environment, self._workers, log, "pretix.wsgi")
        self.url = web.url
        self._servers.append(web)
        options = [f"--concurrency={self._workers}", f"--hostname={self.directory.name}"]
        self._launch_celery(["worker", *options], " ready.")
        if self._beat:
            self._launch_celery(["beat"], "beat: Starting")

    def _launch_celery(self, arguments: list[str], banner: str) -> None:
        log = self.directory / f"{arguments[0]}.log"
        self._servers.append(Celery(arguments, banner, self._environment, log))

    def wait(self) -> None:
        for server in self._servers:
            server.wait()

    def kill(self) -> None:
        self.url = None
        while self._servers:
            self._servers.pop().kill()


class Deployment:
    """The interface that the sale needs from both deployments."""

    machines: dict[str, Machine]
    database: Path

    @property
    def first_machine(self) -> Machine:
        return next(iter(self.machines.values()))

    def urls(self) -> list[str]:
        return [url for machine in self.machines.values() if (url := machine.url)]

    def rows(self, sql: str, *parameters: str) -> list[tuple]:
        """Query the database file directly, without Django."""
        with closing(sqlite3.connect(f"file:{self.database}?mode=ro", uri=True)) as database:
            return database.execute(sql, parameters).fetchall()

    def manage_everywhere(self, *arguments: str) -> str:
        """Start a management command on all machines at once, and return their joined output."""
        with ThreadPoolExecutor(len(self.machines)) as pool:
            outputs = pool.map(lambda machine: machine.manage(*arguments), self.machines.values())
            return "".join(outputs)

    def migrate(self) -> list[str]:
        """Migrate on all machines at once, and return the migrations that ran, with repeats."""
        return re.findall(r"Applying (\S+)\.\.\. OK", self.manage_everywhere("migrate"))

    def serve(self) -> None:
        for machine in self.machines.values():
            machine.launch()
        for machine in self.machines.values():
            machine.wait()

    def run_periodic_tasks(self) -> str:
        """Do what pretix's cron job does, and return the output."""
        raise NotImplementedError

    def settle(self) -> None:
        """Wait until all tasks have run, and `database` has their writes."""
        raise NotImplementedError

    def close(self) -> None:
        for machine in self.machines.values():
            machine.kill()


class Stock(Deployment):
    """The reference: one machine with stock SQLite, and Redis as its broker and result backend."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._redis = Redis(directory / "redis")
        url = self._redis.settings["CELERY_BROKER_URL"]
        environment = os.environ | configuration(directory, url, url)
        self.machines = {"stock": Machine(environment, workers=USERS, beat=False)}
        self.database = directory / "db.sqlite3"
        self._redis.start()

    def run_periodic_tasks(self) -> str:
        return self.first_machine.manage(*RUNPERIODIC)

    def settle(self) -> None:
        wait_until(self._is_idle, "the worker to finish its tasks")

    def _is_idle(self) -> bool:
        # Redis does not track running tasks, so check both its queues and the worker's log. A task
        # can send another task, so the log must not have changed while the queues were being read.
        log = self.first_machine.directory / "worker.log"
        before = log.read_text()
        with redis.Redis(port=self._redis.port, host="127.0.0.1") as client:
            queued = list(client.scan_iter(_type="list"))
        received = set(re.findall(r"\[([-\w]+)\] received", before))
        finished = set(re.findall(r"\[([-\w]+)\] (?:succeeded|raised)", before))
        return not queued and received <= finished and log.read_text() == before

    def close(self) -> None:
        super().close()
        self._redis.close()


class _PretixCluster(Cluster):
    def write_settings(self) -> None:
        """Run `init` on an empty installation, as an operator would on their own computer."""
        checkout = Checkout(self.directory)
        (checkout.root / "settings.py").write_text(f"from {SETTINGS} import *\n")
        checkout.environment |= self._configuration("laptop")
        try:
            checkout.init(
                *("--settings=settings", "--no-migrate", "--broker-is-empty"),
                *("--public-uploads=pub/", "--domain=127.0.0.1", "--backups=none", "--alerts=none"),
                "--balancer=127.0.0.1",
                *("--machines", *self.urls.values()),
            )
        finally:
            stop_raftnode(self.directory / "laptop")
        assert checkout.count_python_lines() <= 12
        (checkout.root / "machine.py").write_text(MACHINE_SETTINGS)

    def environment(self, name: str) -> dict[str, str]:
        return super().environment(name) | self._configuration(name)

    def _configuration(self, name: str) -> dict[str, str]:
        # pretix runs its tasks eagerly unless its own configuration names a broker.
        results = "raftdjango.celery.results.ResultBackend"
        variables = configuration(self.directory / name, "raftdjango://", results)
        variables["PYTHONPATH"] += f"{os.pathsep}{self.directory / 'mysite'}"
        return variables | {"DJANGO_SETTINGS_MODULE": "machine"}


class ThreeMachines(Deployment):
    """Three machines with separate data directories, whose cluster is also their broker."""

    def __init__(self, directory: Path) -> None:
        # pretix needs a different version of Django, so its processes cannot be forked from the
        # test process.
        self.cluster = _PretixCluster(directory, forks=False, **NODE_SETTINGS)
        self.cluster.write_settings()
        self.cluster.files += ["cache.sqlite3", "files.sqlite3"]
        workers = USERS // len(self.cluster.names)
        self.machines = {
            name: Machine(self.cluster.environment(name), workers=workers, beat=True)
            for name in self.cluster.names
        }
        self.cluster.start()

    @property
    def database(self) -> Path:
        return self.cluster.database(self.cluster.running[0])

    def migrate(self) -> list[str]:
        self.cluster.settle()
        return super().migrate()

    def run_periodic_tasks(self) -> str:
        job = [sys.executable, "-m", "pretix", *RUNPERIODIC]
        return self.manage_everywhere("raftonce", "--name=runperiodic", "--every=30m", "--", *job)

    def kill_leader(self) -> str:
        """Kill all processes of the leader's machine, and return its name."""
        leader = self.cluster.leader()
        self.cluster.kill(leader)
        self.machines[leader].kill()
        return leader

    def restart(self, name: str) -> None:
        self.cluster.start(name)
        self.machines[name].launch()
        self.cluster.await_ready(name)
        self.machines[name].wait()

    def settle(self) -> None:
        running = self.cluster.running
        wait_while(
            lambda: why_unapplied({name: self.cluster.status(name) for name in running}),
            "the nodes to apply the leader's log",
        )
        wait_while(self._queued_tasks, "the workers to finish their tasks")
        self.cluster.assert_equal(*running)
        self.cluster.assert_quiet_logs()

    def _queued_tasks(self) -> str:
        tasks = self.rows("SELECT task, state, error FROM raft_queued_task")
        return f"the queues still hold {tasks}" if tasks else ""

    def close(self) -> None:
        super().close()
        self.cluster.close()
