"""Three machines that differ, each with a raftnode, web servers and other application processes."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

from tests.support.harness import ROOT, STEADY, Cluster
from tests.support.harness.servers import running_redis
from tests.support.waiting import wait_until
from tests.system.workloads.api.processes import PROJECT, Processes
from tests.system.workloads.links import Links
from tests.system.workloads.slow_syncs import slow_syncs

DIFFERENCES = ("long-round-trip", "slow-disk", "slow-processor")
COMMIT_TIMEOUT_S = 60
"""A timeout that a failover does not reach, even on a busy machine."""
ROUND_TRIP_S = 0.1
SYNC_S = 0.015
RUNNING_S = 0.02
THROTTLED_S = 0.02
"""A slow processor alternates between these periods, as under a container's CPU limit."""


class Site(Cluster):
    """A cluster with four databases, whose links can be cut, and its application processes."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            directory,
            django_settings=f"{PROJECT}.settings",
            COMMIT_TIMEOUT_S=COMMIT_TIMEOUT_S,
            **STEADY,
        )
        self.files += ["orders.sqlite3", "cache.sqlite3", "files.sqlite3"]
        self.processes: dict[str, Processes] = {}
        self._redis_url = ""
        self.links = Links()
        self._cleanup = ExitStack()
        self._cleanup.callback(self.links.close)
        self._paused: set[str] = set()
        """The raftnodes that a fault has paused. A slow processor must not resume them."""
        self._signal_lock = threading.Lock()
        for name in self.names:
            self.links.listen(name, *self.move_behind_proxy(name))

    def begin(self) -> None:
        """Start the raftnodes and the application processes, and create the tables."""
        self.start()
        self.settle()
        for alias in ("default", "orders"):
            options = ("--run-syncdb", "--skip-checks", f"--database={alias}")
            migrated = self.manage(self.names[0], "migrate", *options)
            assert migrated.returncode == 0, migrated.stdout + migrated.stderr
        self._redis_url = self._cleanup.enter_context(running_redis(self.directory))
        for name in self.names:
            self.processes[name] = self._cleanup.enter_context(self._start_processes(name, ROOT))
        self.override_settings()
        self.assert_equal()

    def _start_processes(self, name: str, root: Path) -> closing[Processes]:
        environment = self.environment(name)
        return closing(Processes(self.directory / name, environment, self._redis_url, root))

    @contextmanager
    def running_sources(self, root: Path, *names: str) -> Iterator[None]:
        """Send these machines' work to application processes that run the sources in `root`."""
        with ExitStack() as stack:
            others = {
                name: stack.enter_context(self._start_processes(name, root)) for name in names
            }
            stack.enter_context(mock.patch.dict(self.processes, others))
            self.override_settings()
            yield

    def close(self) -> None:
        super().close()
        self._cleanup.close()

    def override_settings(self, **overrides: Any) -> None:
        """Give the application processes these keys of `RAFTDJANGO`, in place of earlier ones."""
        for processes in self.processes.values():
            processes.configure(overrides)

    def signal(self, number: int, *names: str) -> None:
        with self._signal_lock:
            super().signal(number, *names)
            if number == signal.SIGSTOP:
                self._paused.update(names or self.names)
            else:
                self._paused.difference_update(names or self.names)

    @contextmanager
    def differing(self, differences: Sequence[str]) -> Iterator[dict[str, str]]:
        """Give each difference to another machine, and yield each machine's difference.

        The leader comes last, because only a follower can lag behind an acknowledged write.
        """
        apply = {
            "long-round-trip": self.long_round_trip,
            "slow-disk": lambda name: slow_syncs(self.directory / name, SYNC_S),
            "slow-processor": self._slow_processor,
        }
        leader = self.unite_leadership()
        machines = sorted(self.names, key=lambda name: name == leader)
        assigned = dict(zip(machines, differences, strict=False))
        with ExitStack() as stack:
            for name, difference in assigned.items():
                stack.enter_context(apply[difference](name))
            yield assigned

    def unite_leadership(self) -> str:
        """Let one machine lead all databases, so that its failure affects each of them."""
        leader = self.leader()
        if any(self.status(leader, alias).get("role") != "leader" for alias in self.databases):
            wait_until(
                lambda: self.manage(leader, "raftctl", "transfer", leader, "--all").returncode == 0,
                f"{leader} to lead all databases",
            )
        return leader

    @contextmanager
    def long_round_trip(self, name: str) -> Iterator[None]:
        self.links.round_trips_s[name] = ROUND_TRIP_S
        try:
            yield
        finally:
            del self.links.round_trips_s[name]

    @contextmanager
    def _slow_processor(self, name: str) -> Iterator[None]:
        """Throttle a raftnode. Its web servers keep their speed, which makes its lag more visible."""
        finished = threading.Event()

        def send(number: int) -> None:
            with self._signal_lock, suppress(ProcessLookupError):
                if name not in self._paused:
                    self.nodes[name].send_signal(number)

        def throttle() -> None:
            while not finished.wait(RUNNING_S):
                send(signal.SIGSTOP)
                finished.wait(THROTTLED_S)
                send(signal.SIGCONT)

        thread = threading.Thread(target=throttle)
        thread.start()
        try:
            yield
        finally:
            finished.set()
            thread.join()
