"""The supervisor that starts the demo's processes, forwards their output and stops them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from typing import TYPE_CHECKING

from demo_site.layout import (
    BASE_DIR,
    BASE_PORT_VARIABLE,
    DIRECTORY_VARIABLE,
    NODES_VARIABLE,
    Layout,
)
from demo_site.processes import DemoProcess, ProcessList, find_manually_started, terminate
from raftdjango.conf import NODE_ID_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

LAST_LINES_MAX = 12
SITE_STOP_TIMEOUT_S = 10.0
NODE_STOP_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 0.1


def child_environment(directory: Path, layout: Layout, node_id: str) -> dict[str, str]:
    """Return the environment variables for a child process of the given node."""
    return {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "demo_site.settings",
        "PYTHONUNBUFFERED": "1",
        NODE_ID_VARIABLE: node_id,
        DIRECTORY_VARIABLE: str(directory),
        NODES_VARIABLE: str(layout.nodes),
        BASE_PORT_VARIABLE: str(layout.base_port),
    }


class Child:
    """A `manage.py` subprocess. Each line of its output is passed to `on_output`."""

    def __init__(
        self,
        name: str,
        arguments: list[str],
        environment: dict[str, str],
        on_output: Callable[[str, str], None],
    ) -> None:
        self.name = name
        self.is_exit_reported = False
        self.last_lines: deque[str] = deque(maxlen=LAST_LINES_MAX)
        self._on_output = on_output
        # Start a new session so that Ctrl-C in the terminal does not reach the child. This lets the
        # supervisor control the order in which its children stop.
        self.process = subprocess.Popen(  # noqa: S603
            [sys.executable, str(BASE_DIR / "manage.py"), *arguments],
            env=environment,
            cwd=BASE_DIR,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        self.identity = DemoProcess.of(name, self.process.pid)
        self._reader = threading.Thread(
            target=self._forward_output, name=f"log of {name}", daemon=True
        )
        self._reader.start()

    def _forward_output(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self.last_lines.append(line.rstrip())
                self._on_output(self.name, line.rstrip())

    @property
    def exit_code(self) -> int | None:
        """The process's exit code, or None while it is running."""
        return self.process.poll()

    def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the process to exit. Return whether it has exited."""
        try:
            self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        self._reader.join(1)
        return True

    def send_signal(self, signum: signal.Signals) -> None:
        """Send a signal to the process if it is still running."""
        if self.exit_code is None:
            self.process.send_signal(signum)


class Supervisor:
    """Starts, monitors and stops the demo's child processes."""

    def __init__(
        self, directory: Path, layout: Layout, on_output: Callable[[str, str], None]
    ) -> None:
        self.directory = directory
        self.layout = layout
        self.on_output = on_output
        self.children: list[Child] = []
        self.process_list = ProcessList(directory)
        self.stopping = threading.Event()
        self._signal_count = 0

    def handle_signals(self) -> None:
        """Install handlers for SIGINT (Ctrl-C), SIGTERM and SIGHUP.

        The first signal requests a graceful shutdown. A second signal causes the children to be
        killed immediately.
        """
        signal.signal(signal.SIGINT, self._handle_signal)
        signal.signal(signal.SIGTERM, self._handle_signal)
        signal.signal(signal.SIGHUP, self._handle_signal)

    def _handle_signal(self, signum: int, frame: object) -> None:
        self._signal_count += 1
        self.stopping.set()

    @property
    def force_stop(self) -> bool:
        """Whether a second signal has requested that the children be killed immediately."""
        return self._signal_count > 1

    def start(self, node_id: str, kind: str, *arguments: str) -> Child:
        """Start a `manage.py` child process for a node and record it in `processes.json`."""
        environment = child_environment(self.directory, self.layout, node_id)
        child = Child(f"{node_id} {kind}", list(arguments), environment, self.on_output)
        self.children.append(child)
        identities = [process.identity for process in self.children]
        self.process_list.save([DemoProcess.of("demo", os.getpid()), *identities])
        return child

    def collect_exited(self) -> list[Child]:
        """Return the children that have exited but have not been reported yet.

        Each returned child is marked as reported, so it is returned only once.
        """
        exited = [
            child
            for child in self.children
            if not child.is_exit_reported and child.exit_code is not None
        ]
        for child in exited:
            child.is_exit_reported = True
            # The output that explains why the child exited may still be in the pipe.
            child.wait(0)
        return exited

    def stop(self) -> list[str]:
        """Stop all of the demo's processes, including any that were restarted manually.

        Web servers and Celery workers are stopped first because they need their raftnodes to
        finish writing. Return the names of the processes that had to be killed.
        """
        nodes = [child for child in self.children if child.name.endswith(" node")]
        others = [child for child in self.children if child not in nodes]
        killed = self._stop_children(others, SITE_STOP_TIMEOUT_S)
        for process in find_manually_started(self.directory, [child.identity for child in nodes]):
            timeout_s = 0.0 if self.force_stop else NODE_STOP_TIMEOUT_S
            killed += [victim.name for victim in terminate([process], timeout_s)]
        killed += self._stop_children(nodes, NODE_STOP_TIMEOUT_S)
        self.process_list.delete()
        return killed

    def _stop_children(self, children: Iterable[Child], timeout_s: float) -> list[str]:
        running = [child for child in children if child.exit_code is None]
        for child in running:
            child.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + timeout_s
        self._wait_for_children(running, deadline)
        killed = [child for child in running if child.exit_code is None]
        for child in killed:
            child.send_signal(signal.SIGKILL)
        for child in running:
            child.wait(5)
        return [child.name for child in killed]

    def _wait_for_children(self, children: list[Child], deadline: float) -> None:
        """Wait until the children exit, the deadline passes or a second signal arrives."""
        while any(child.exit_code is None for child in children):
            if self.force_stop or time.monotonic() >= deadline:
                break
            time.sleep(POLL_INTERVAL_S)
