"""Start, kill and query the raftnodes of a cluster, and run other processes beside them.

Each node has a directory that represents its machine, with the database, `DATA_DIR` and the logs.
The Django settings of its processes read the node's configuration as JSON from the environment
variable `CLUSTER_NODE`; see `tests.support.project.settings`.
"""

from __future__ import annotations

import json
import os
import re
import resource
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Self
from unittest import mock
from urllib.parse import urlsplit

from django.db import OperationalError

from raftdjango import __version__
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import Settings
from raftdjango.formats.entries import FORMAT_VERSION
from tests.support.harness.databases import Replicas, dump
from tests.support.harness.forked import ROOT, Process, run_module
from tests.support.harness.measuring import save_coverage
from tests.support.harness.ports import free_ports
from tests.support.harness.worker import Worker
from tests.support.waiting import TIMEOUT_S, wait_until, wait_while, why_unsettled

STATUS_TIMEOUT_S = 2.0
REPORT_POLL_S = 0.2
"""The polling interval for conditions that depend on the members' once-a-second reports."""
ELECTION_POLL_S = 0.1
"""The polling interval during an election. The default would occupy a sixth of a processor."""
STEADY = {"ELECTION_TIMEOUT_MS": 5000}
"""Settings that prevent spurious elections and lost write locks on a busy machine.

The first election takes five seconds longer. A killed leader is replaced as quickly as usual.
"""

_naming_group = threading.Lock()


class _ClientOfAnyRelease(SocketClient):
    """Lets a test watch the nodes of an unsupported release, before it upgrades them offline."""

    def _handshake(self, *args: Any, **kwargs: Any) -> None:
        try:
            super()._handshake(*args, **kwargs)
        except OperationalError as error:
            if f"raftdjango {__version__} works only with" not in str(error):
                raise


class Cluster:
    """A cluster of nodes `n1`, `n2`, ... Leaving its `with` block kills all of its processes.

    Further keyword arguments go into the `RAFTDJANGO` setting. A test may change the attributes at
    any time; the change affects the processes that start afterwards. A method that takes `*names`
    acts on all nodes if none is named.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        django_settings: str = "tests.support.project.settings",
        forks: bool = True,
        **raftdjango: Any,
    ) -> None:
        # The client that asks for a node's status reads this process's Django settings.
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
        self.directory = directory
        self.names = [f"n{n + 1}" for n in range(size)]
        self.urls = {
            name: f"http://127.0.0.1:{port}"
            for name, port in zip(self.names, free_ports(size), strict=True)
        }
        self.django_settings = django_settings
        self.settings = {"SECRET": "what the nodes of the tests sign with", **raftdjango}
        """The part of `RAFTDJANGO` that is the same on all nodes."""
        self.own_settings: dict[str, dict[str, Any]] = {}
        """Per-node additions to and overrides of the common `RAFTDJANGO` settings."""
        self.nodes_setting = dict.fromkeys(self.names, self.urls)
        """The `NODES` setting of each node."""
        self.listen: dict[str, str] = {}
        """The `LISTEN` setting of each node that is behind a proxy."""
        self.roots = dict.fromkeys(self.names, ROOT)
        """The directory with the sources that each node and its application processes run."""
        self.files = ["db.sqlite3"]
        """The file names of the replicated databases, starting with the default database.

        Every other file is named after its database's alias.
        """
        self.nodes: dict[str, Process] = {}
        """The latest raftnode process of each node, which may have exited."""
        self.replicas: dict[str, str] = {}
        """The URL of each replica. Replicas are in neither `names` nor `urls`."""
        self.replica_options: dict[str, list[str]] = {}
        self.workers: list[Worker] = []
        self._forks = forks
        self._processes: list[Process] = []
        self._clients: dict[tuple[str, str], SocketClient] = {}
        for name in self.names:
            self._create_machine(name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all processes that the cluster has started, but keep its files."""
        for client in self._clients.values():
            client.close()
        self.dismiss_workers()
        save_coverage(*self._processes)
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()

    def _create_machine(self, name: str) -> None:
        (self.directory / name).mkdir(parents=True)

    def _process_setup(self, name: str) -> Callable[[], object] | None:
        """Return a function that each new process of a node calls before it runs its program."""
        return None

    # Files and settings of a node

    def database(self, name: str) -> Path:
        return self.directory / name / self.files[0]

    def data_dir(self, name: str) -> Path:
        return self.directory / name / "raft"

    def log_path(self, name: str, log: str) -> Path:
        return self.directory / name / log

    def log_of(self, name: str) -> str:
        """Return the complete output of a node's raftnode, across restarts."""
        return self.log_path(name, "raftnode.log").read_text()

    def environment(self, name: str) -> dict[str, str]:
        """Return the environment variables for any process of a node."""
        node = {
            "database": str(self.database(name)),
            "raftdjango": {
                "NODE_ID": name,
                "NODES": self.nodes_setting[name],
                "DATA_DIR": str(self.data_dir(name)),
                **({"LISTEN": self.listen[name]} if name in self.listen else {}),
                **self.settings,
                **self.own_settings.get(name, {}),
            },
        }
        return os.environ | {
            "DJANGO_SETTINGS_MODULE": self.django_settings,
            "CLUSTER_NODE": json.dumps(node),
        }

    def move_behind_proxy(self, name: str) -> tuple[int, int]:
        """Make a node listen on a new port. Return the port in its URL and the new port.

        The caller starts a proxy that forwards from the first port to the second.
        """
        public = urlsplit(self.urls[name]).port
        (private,) = free_ports(1)
        assert public
        self.listen[name] = f"127.0.0.1:{private}"
        return public, private

    def lose_database(self, name: str) -> None:
        """Delete the default database of a node that is down, but keep its log."""
        for path in (self.directory / name).glob(f"{self.files[0]}*"):
            path.unlink()

    def lose_disk(self, name: str) -> None:
        """Delete the default database and the `DATA_DIR` of a node that is down."""
        self.lose_database(name)
        shutil.rmtree(self.data_dir(name))

    # Starting and stopping nodes

    def start(
        self, *names: str, options: Sequence[str] = (), file_bytes_max: int | None = None
    ) -> None:
        """Start raftnodes without waiting for them.

        `file_bytes_max` limits the size of the files that they can write, to imitate a full disk.
        """
        limit = None
        if file_bytes_max is not None:
            limit = partial(resource.setrlimit, resource.RLIMIT_FSIZE, (file_bytes_max,) * 2)
        for name in names or self.names:
            command = ["django", "raftnode", *self.replica_options.get(name, ()), *options]
            self.nodes[name] = self.spawn(name, command, log="raftnode.log", preexec_fn=limit)

    def add_replica(self, name: str, follow: str, *, start: bool = True) -> None:
        """Add a machine that follows a member or a replica, and start it without waiting."""
        self._create_machine(name)
        self.replicas[name] = url = f"http://127.0.0.1:{free_ports(1)[0]}"
        self.nodes_setting[name] = self.urls
        self.roots[name] = ROOT
        self.replica_options[name] = ["--follow", (self.urls | self.replicas)[follow], "--url", url]
        if start:
            self.start(name)

    def add_three_replicas(self) -> None:
        """Start two replicas of members and a replica of a replica, and wait for them."""
        for name, source in {"r1": "n1", "r2": "r1", "r3": "n3"}.items():
            # Otherwise the replica starts with another source, and switching later makes a
            # transaction lose its lock.
            if source in self.replicas:
                self.await_ready(source)
            self.add_replica(name, source)
        for name in self.replicas:
            self.await_ready(name)

    @property
    def machines(self) -> list[str]:
        """The names of the members and of the replicas."""
        return [*self.names, *self.replicas]

    def start_and_migrate(self) -> None:
        """Start all nodes, wait for a leader, and create the project's tables on all nodes.

        Unless a node runs an earlier release, also wait for the entries that a new cluster appends
        automatically: the newest format version, and each member's incarnation. The nodes have
        settled when this returns.
        """
        self.start()
        self.leader()
        migrated = self.manage(self.names[0], "migrate", "--run-syncdb", "--skip-checks")
        assert migrated.returncode == 0, migrated.stdout + migrated.stderr
        if set(self.roots.values()) == {ROOT}:
            self.await_level(self.names[0])
            wait_until(
                self._has_all_directories,
                "the members' data directories in the log",
                pause_s_min=REPORT_POLL_S,
            )
        self.settle(*self.names)
        self.assert_equal()

    def _has_all_directories(self) -> bool:
        return all(row[-1] for row in dump(self.database(self.names[0]))["raftdjango_member"])

    def signal(self, number: int, *names: str) -> None:
        """Send a signal to all the named raftnodes at once."""
        for name in names or self.names:
            self.nodes[name].send_signal(number)

    def kill(self, *names: str) -> None:
        """Send SIGKILL to raftnodes, and wait until they have exited."""
        self.signal(signal.SIGKILL, *names)
        for name in names or self.names:
            self.nodes[name].wait()

    def stop(self, name: str) -> int:
        """Send SIGTERM to a raftnode, and return its exit status."""
        self.signal(signal.SIGTERM, name)
        return self.nodes[name].wait(TIMEOUT_S)

    def restart_with(self, name: str, root: Path) -> None:
        """Stop a raftnode, start it with the sources in `root`, and wait for a leader."""
        assert self.stop(name) == 0
        self.roots[name] = root
        self.start(name)
        self.leader()

    # Other processes on a node

    def worker(self, name: str, **variables: str) -> Worker:
        """Start an application process on a node, with these extra environment variables."""
        log = self.log_path(name, "worker.log")
        environment = self.environment(name) | variables
        setup = self._process_setup(name)
        worker = Worker(environment, log, self.roots[name], setup, may_fork=self._forks)
        self.workers.append(worker)
        return worker

    def dismiss_workers(self, *workers: Worker) -> None:
        """Kill these application processes, or all of them if none is given."""
        for worker in workers or list(self.workers):
            self.workers.remove(worker)
            worker.close()

    def spawn(
        self,
        name: str,
        command: Sequence[str],
        *,
        log: str,
        preexec_fn: Callable[[], object] | None = None,
    ) -> Process:
        """Start `python -m command` on a node; its output goes to `log` in the node's directory."""
        with self.log_path(name, log).open("ab") as file:
            process = self._run(name, command, stdout=file, stderr=file, preexec_fn=preexec_fn)
        self._processes = [*(child for child in self._processes if child.poll() is None), process]
        return process

    def manage(
        self, name: str, *arguments: str, timeout_s: float = TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a management command on a node, and return its exit status and output."""
        with TemporaryFile("w+") as stdout, TemporaryFile("w+") as stderr:
            process = self._run(name, ["django", *arguments], stdout=stdout, stderr=stderr)
            try:
                code = process.wait(timeout_s)
            finally:
                process.kill()
            stdout.seek(0)
            stderr.seek(0)
            return subprocess.CompletedProcess(arguments, code, stdout.read(), stderr.read())

    def raftctl(self, name: str, *arguments: str, timeout_s: float = TIMEOUT_S) -> str:
        """Run `raftctl` on a node, assert that it succeeds, and return what it printed."""
        if name in self.running and "--timeout" not in " ".join(arguments):
            # The default timeout of three seconds is too short on a busy machine.
            arguments += ("--timeout=60",)
        done = self.manage(name, "raftctl", *arguments, timeout_s=timeout_s)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def _run(self, name: str, command: Sequence[str], **options: Any) -> Process:
        options |= {"env": self.environment(name), "stdin": subprocess.DEVNULL}
        if setup := self._process_setup(name):
            assert not options.get("preexec_fn"), "A process can have only one setup function."
            options["preexec_fn"] = setup
        return run_module(command, self.roots[name], may_fork=self._forks, **options)

    # The state of the nodes

    @property
    def databases(self) -> dict[str, str]:
        """The file name of each replicated database, by its alias."""
        return {"default": self.files[0]} | {Path(file).stem: file for file in self.files[1:]}

    @property
    def running(self) -> list[str]:
        """The names of the members and replicas whose raftnodes are running."""
        return [name for name, process in self.nodes.items() if process.poll() is None]

    def client(self, name: str, alias: str = "default") -> SocketClient:
        """Return a new client of a node's application socket. The caller must close it."""
        settings = Settings(
            node_id=name,
            nodes=self.urls,
            data_dir=self.data_dir(name),
            commit_timeout_s=STATUS_TIMEOUT_S,
        )
        database = self.directory / name / self.databases[alias]
        # Aliases other than the default are not in this process's `DATABASES`.
        with (
            _naming_group,
            mock.patch("raftdjango.backends.node_client.socket.group_of", return_value=alias),
        ):
            return _ClientOfAnyRelease(alias, settings=settings, database=database)

    def status(self, name: str, alias: str = "default") -> dict[str, Any]:
        """Return what `raftctl status --json` prints on a node, or {} if it does not answer."""
        if name not in self.nodes or self.nodes[name].poll() is not None:
            return {}
        if (name, alias) not in self._clients:
            self._clients[name, alias] = self.client(name, alias)
        try:
            return self._clients[name, alias].status(timeout_s=STATUS_TIMEOUT_S)
        except OperationalError:
            return {}

    def await_status(self, name: str, alias: str = "default") -> dict[str, Any]:
        """Wait until a node answers, and return its status."""
        return wait_until(lambda: self.status(name, alias), f"{name} to answer")

    def await_ready(self, name: str, timeout_s: float = TIMEOUT_S) -> dict[str, Any]:
        """Wait until a node reports that it is ready, and return that status."""
        return wait_until(
            lambda: status if (status := self.status(name)).get("ready") else None,
            f"{name} to be ready",
            timeout_s,
        )

    def await_level(self, name: str) -> None:
        """Wait until a node has the newest format version, which a new cluster soon adopts."""
        wait_until(
            lambda: self.status(name).get("level") == FORMAT_VERSION,
            f"{name} to have level {FORMAT_VERSION}",
            pause_s_min=REPORT_POLL_S,
        )

    def leader(self, *names: str) -> str:
        """Wait until these nodes agree on a leader among themselves, and return its name."""
        among = names or self.names

        def agreed() -> str | None:
            leader, *others = {self.status(name).get("leader") for name in among}
            return leader if leader in among and not others else None

        return wait_until(
            agreed, f"a leader that {', '.join(among)} agree on", pause_s_min=ELECTION_POLL_S
        )

    def followers(self) -> list[str]:
        """Wait until all nodes agree on a leader, and return the names of the others."""
        leader = self.leader()
        return [name for name in self.names if name != leader]

    def settle(self, *names: str, timeout_s: float = TIMEOUT_S) -> str:
        """Wait until these nodes have applied all entries and reported their progress.

        By default, wait for all running nodes. Every database must settle; see `why_unsettled`.
        Return the default database's leader.
        """
        among = names or self.running
        seen: dict[str, dict[str, Any]] = {}

        def unsettled_reason() -> str:
            for alias in reversed(self.databases):
                seen.update({name: self.status(name, alias) for name in among})
                if reason := why_unsettled(seen):
                    return f"in the database {alias}, {reason}"
            return ""

        wait_while(
            unsettled_reason, f"{', '.join(among)} to settle", timeout_s, pause_s_min=REPORT_POLL_S
        )
        return seen[among[0]]["leader"]

    def assert_equal(self, *names: str) -> None:
        """Wait until these nodes have applied the same entries, and compare their databases.

        This reads only the files, so unlike `settle` it is quick, and it works during writes
        and while nodes are down or have no leader.
        """
        for file in self.files:
            paths = [self.directory / name / file for name in names or self.names]
            with closing(Replicas(paths)) as replicas:
                replicas.compare()

    def assert_quiet_logs(self) -> None:
        """Assert that no raftnode has printed a traceback."""
        for name in self.machines:
            log = self.log_of(name)
            assert not re.search(r"^Traceback", log, re.MULTILINE), log[-3000:]
