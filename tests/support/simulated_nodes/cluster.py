"""A cluster of complete raftnodes on virtual time, which a test scripts step by step.

    with Cluster(3) as cluster:
        cluster.start()
        make_table(cluster.client(cluster.leader()))
        cluster.kill(cluster.leader())
        cluster.pass_time(60)

Time passes only while the test waits: for a client's response, in `wait_until`, or in a method of
the cluster. A test therefore gives the same result however busy the machine is. The method names
match `tests.support.harness.Cluster`, which starts real processes.
"""

from __future__ import annotations

import gc
import io
import logging
import os
import random
import shutil
import sqlite3
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Self
from unittest import mock

from django.db import OperationalError

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import Settings
from raftdjango.formats.entries import FORMAT_VERSION
from tests.support.harness.databases import Replicas
from tests.support.simulated_nodes.clockwork import PROCESS, Call, Loop, Process, sleep
from tests.support.simulated_nodes.machine import GROUP, Machine, open_files
from tests.support.simulated_nodes.network import Network
from tests.support.simulated_nodes.stand_ins import installed
from tests.support.waiting import wait_until, wait_while, why_unsettled

SEED = int(os.environ.get("RAFTDJANGO_SEED", "0"))
"""Determines election results and message delays. A test must pass with every seed."""
STATUS_TIMEOUT_S = 0.01
REPORT_POLL_S = 0.25
"""The polling interval for conditions that depend on the members' once-a-second reports."""
LEADER_POLL_S = 0.1
"""The polling interval during an election. Each poll costs more than the time that it waits."""
HEARTBEAT_MS = 100
"""Heartbeats are most of an idle cluster's cost, so scripted tests send few of them."""
RANDOM_RUN_HEARTBEAT_MS = 50
"""The interval in runs with random faults. Changing it would invalidate their recorded seeds."""


def running_on() -> str:
    """Return the name of the machine that runs the caller, so a patch can target one machine."""
    process = PROCESS.get()
    return "" if process is None else process.name


class Cluster:
    """The machines `n1`, `n2`, ..., available as `cluster["n1"]` within a `with` block.

    Further keyword arguments are fields of `Settings`. If a method that takes `*names` gets no
    names, it acts on all machines. Methods that wait default to the running machines instead.
    """

    def __init__(
        self, size: int = 3, *, seed: int = SEED, groups: Sequence[str] = (GROUP,), **settings: Any
    ) -> None:
        self.seed = seed
        self.groups = groups
        self._size = size
        self.loop = Loop(seed)
        self.loop.channels = {}
        self.network = self.loop.network = Network(self.rng_of("network"))
        self.coverage: Counter[str] = Counter()
        """How often each notable event has occurred."""
        self._settings = {"election_timeout_ms": 300, "heartbeat_ms": HEARTBEAT_MS, **settings}
        self._machines: dict[str, Machine] = {}
        self._logs = Logs()
        self._status_clients: dict[tuple[Process, str], SocketClient] = {}

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self.directory = Path(tempfile.mkdtemp(prefix="sim", dir="/dev/shm"))
            self.closed_file = os.open(self.directory / "closed", os.O_RDWR | os.O_CREAT)
            stack.callback(self._remove_files)
            stack.enter_context(installed(self.rng_of("modules")))
            stack.enter_context(self._logs)
            stack.enter_context(self.loop)
            stack.callback(self.kill)
            nodes = {f"n{n + 1}": f"http://n{n + 1}" for n in range(self._size)}
            for name in nodes:
                self.add(name, nodes=nodes)
            self._close = stack.pop_all().close
        return self

    def __exit__(self, *exception: object) -> None:
        self._close()

    def _remove_files(self) -> None:
        """Close the files that killed processes left open, and delete all machine directories."""
        left = self._open_descriptors()
        for file in [obj for obj in gc.get_objects() if type(obj) is io.FileIO]:
            if not file.closed and file.fileno() in left:
                file.close()
        for descriptor in self._open_descriptors():
            if (
                os.path.sameopenfile(descriptor, self.closed_file)
                and descriptor != self.closed_file
            ):
                os.close(descriptor)
        os.close(self.closed_file)
        shutil.rmtree(self.directory)

    def _open_descriptors(self) -> set[int]:
        prefix = f"{self.directory}/"
        return {descriptor for descriptor, name in open_files().items() if name.startswith(prefix)}

    def rng_of(self, what: str) -> random.Random:
        return random.Random(f"{what} {self.seed}")

    # Machines and their files

    def __getitem__(self, name: str) -> Machine:
        return self._machines[name]

    @property
    def names(self) -> list[str]:
        """The names of the machines that are not replicas."""
        return [name for name, machine in self._machines.items() if not machine.follows]

    @property
    def replicas(self) -> list[str]:
        return [name for name, machine in self._machines.items() if machine.follows]

    @property
    def running(self) -> list[str]:
        return [name for name, machine in self._machines.items() if machine.is_up]

    @property
    def _running_members(self) -> list[str]:
        return [name for name in self.names if self[name].is_up]

    @property
    def urls(self) -> dict[str, str]:
        """The URL of each node id, in the format of `NODES`."""
        return {self.settings(name).node_id: self[name].url for name in self.names}

    def add(
        self,
        name: str,
        *,
        node_id: str = "",
        nodes: dict[str, str] | None = None,
        joins: bool = False,
        **settings: Any,
    ) -> Machine:
        """Add a machine at `http://NAME`, without starting it. Its `NODES` has all machines."""
        node_id = node_id or name
        nodes = nodes or self.urls | {node_id: f"http://{name}"}
        given = {"node_id": node_id, "nodes": nodes, "data_dir": self.directory / name / "raft"}
        machine = Machine(self, name, Settings(**given | self._settings | settings))
        machine.joins = joins
        self._machines[name] = machine
        return machine

    def add_replica(self, name: str, follow: str, *, start: bool = True, **settings) -> Machine:
        """Add a machine that follows a member or a replica, and start it without waiting."""
        machine = self.add(name, **{"nodes": self.urls, **settings})
        machine.follows = [f"http://{follow}"]
        if start:
            machine.start()
        return machine

    def settings(self, name: str) -> Settings:
        return self[name].settings

    def database(self, name: str, group: str = GROUP) -> Path:
        return self[name].databases[group]

    def data_dir(self, name: str) -> Path:
        return self[name].settings.data_dir

    def log_of(self, name: str) -> str:
        """Return the complete log output of a machine's raftnode, across restarts."""
        return "".join(self._logs.lines[name])

    def rows(self, name: str, sql: str = "SELECT id, text FROM note ORDER BY id", group=GROUP):
        uri = f"{self.database(name, group).as_uri()}?mode=ro"
        with closing(sqlite3.connect(uri, uri=True)) as connection:
            return connection.execute(sql).fetchall()

    def lose_database(self, name: str) -> None:
        """Delete the default database of a machine, but keep its log."""
        for path in self[name].directory.glob(f"{self.database(name).name}*"):
            path.unlink()

    def lose_disk(self, name: str) -> None:
        """Replace a stopped machine's disk with an empty disk."""
        self[name].wipe()

    # Starting and stopping raftnodes

    def start(self, *names: str, wait: bool = True) -> Self:
        """Start raftnodes and wait until they respond. Raise `StartupError` if a start fails."""
        machines = [self[name] for name in names or self._machines]
        for machine in machines:
            machine.start()
        for machine in machines if wait else ():
            wait_until(lambda m=machine: m.has_started or not m.is_up, f"{machine.name} to start")
            if machine.startup_error is not None:
                raise machine.startup_error
        return self

    def form(self) -> Self:
        """Start all machines, and wait for a settled cluster with the newest format version."""
        self.start().await_newest_format().settle()
        return self

    def await_newest_format(self) -> Self:
        """Wait until the first machine uses the newest format version, and so accepts any write."""
        for group in self.groups:
            wait_until(
                lambda g=group: self.status(self.names[0], g)["level"] == FORMAT_VERSION,
                "the newest format version",
                pause_s_min=REPORT_POLL_S,
            )
        return self

    def stop(self, name: str) -> None:
        """Stop a raftnode gracefully, and wait until it has exited."""
        self[name].stop()
        assert not (reason := self.await_end(name)), reason

    def kill(self, *names: str) -> None:
        """Kill raftnodes. Unlike `lose_power`, this keeps their unsynced writes."""
        for name in names or self._machines:
            self[name].kill()

    def kill_when(self, name: str, condition: Callable[[], object]) -> None:
        """Kill a raftnode at the first disk operation during which the condition holds."""
        machine = self[name]
        with mock.patch.object(machine, "before_io", lambda path: condition() and machine.die()):
            assert not (reason := self.await_end(name)), reason

    def await_end(self, name: str) -> str:
        """Wait until a raftnode has exited. Return the failure reason, or "" for a clean exit."""
        wait_until(lambda: not self[name].is_up, f"{name} to end")
        return self[name].failure

    def on_end(self, machine: Machine) -> None:
        """Hook that is called when a raftnode exits without being killed."""

    # Time and threads

    @property
    def now(self) -> float:
        return self.loop.now_s

    def pass_time(self, seconds: float) -> None:
        sleep(seconds)

    def begin(self, function, *arguments, **options) -> Call:
        """Run a function in a simulated thread. The function needs a client of its own."""
        return Call(function, *arguments, **options)

    # Requests and status

    def client(self, name: str, group: str = GROUP) -> SocketClient:
        """Return a new client of a machine's raftnode, like an application process's."""
        return SocketClient(
            group, settings=self.settings(name), database=self.database(name, group)
        )

    def status(self, name: str, group: str = GROUP) -> dict[str, Any]:
        """Return what `raftctl status --json` prints on a machine, or {} if it does not answer."""
        if not self[name].is_up or self[name].process.paused:
            return {}
        # Connecting costs more than the request. Take the client out while it is in use, because
        # another simulated thread may ask at the same time.
        key = self[name].process, group
        client = self._status_clients.pop(key, None)
        try:
            client = client or self.client(name, group)
            return client.status(timeout_s=STATUS_TIMEOUT_S)
        except OperationalError:
            return {}
        finally:
            if client and self._status_clients.setdefault(key, client) is not client:
                client.close()

    def await_ready(self, name: str, group: str = GROUP) -> dict[str, Any]:
        """Wait until a node reports that it is ready, and return that status."""
        return wait_until(
            lambda: status if (status := self.status(name, group)).get("ready") else None,
            f"{name} to be ready",
        )

    def leader(self, *names: str, group: str = GROUP) -> str:
        """Wait until these nodes are ready and agree on a leader among them. Return its name."""

        def agreed() -> str | None:
            statuses = {name: self.status(name, group) for name in names or self._running_members}
            leaders = {status.get("ready") and status["leader"] for status in statuses.values()}
            leading = [name for name, status in statuses.items() if status.get("role") == "leader"]
            return leading[0] if all(leaders) and len(leaders) == len(leading) == 1 else None

        return wait_until(agreed, "a leader", pause_s_min=LEADER_POLL_S)

    def followers(self) -> list[str]:
        """Wait for a leader, and return the names of the other running members."""
        leader = self.leader()
        return [name for name in self._running_members if name != leader]

    def settle(self, *names: str) -> None:
        """Wait until these nodes have applied the leader's log and reported their progress."""

        def why_not() -> str:
            machines = {self.settings(name).node_id: name for name in names or self.running}
            return "; ".join(
                reason
                for group in self.groups
                if (
                    reason := why_unsettled({n: self.status(m, group) for n, m in machines.items()})
                )
            )

        wait_while(why_not, "the cluster to settle", pause_s_min=REPORT_POLL_S)

    def assert_equal(self, *names: str) -> None:
        """Wait until these nodes have settled, and compare their databases."""
        self.settle(*names)
        for group in self.groups:
            paths = [self.database(name, group) for name in names or self.running]
            with closing(Replicas(paths)) as replicas:
                replicas.compare()


class Logs(logging.Handler):
    """Collects each machine's log messages, at the level that `raftnode` prints."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.lines: dict[str, list[str]] = defaultdict(list)
        self._logger = logging.getLogger("raftdjango")

    def __enter__(self) -> None:
        self._level_before = self._logger.level
        self._logger.setLevel(self._level_before or logging.INFO)
        self._logger.addHandler(self)

    def __exit__(self, *exception: object) -> None:
        self._logger.removeHandler(self)
        self._logger.setLevel(self._level_before)

    def emit(self, record: logging.LogRecord) -> None:
        self.lines[running_on()].append(f"{self.format(record)}\n")
