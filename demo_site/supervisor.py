"""Starts the processes of a demo, forwards their output, and stops them in order."""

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
    FOLDER_VARIABLE,
    NODES_VARIABLE,
    Layout,
)
from demo_site.processes import DemoProcess, ProcessList, end, started_by_hand
from raftdjango.conf import NODE_ID_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

LAST_LINES = 12
SITE_STOP_TIMEOUT_S = 10.0
NODE_STOP_TIMEOUT_S = 20.0
POLL_S = 0.1


def child_environment(directory: Path, layout: Layout, node_id: str) -> dict[str, str]:
    """Return the environment in which the shared settings module configures the node `node_id`."""
    return {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "demo_site.settings",
        "PYTHONUNBUFFERED": "1",
        NODE_ID_VARIABLE: node_id,
        FOLDER_VARIABLE: str(directory),
        NODES_VARIABLE: str(layout.nodes),
        BASE_PORT_VARIABLE: str(layout.base_port),
    }


class Child:
    """One `manage.py` process whose output is passed on line by line."""

    def __init__(
        self,
        name: str,
        arguments: list[str],
        environment: dict[str, str],
        print_line: Callable[[str, str], None],
    ) -> None:
        self.name = name
        self.reported = False
        self.last_lines: deque[str] = deque(maxlen=LAST_LINES)
        self._print_line = print_line
        # In a new session the child gets no Ctrl-C, so the supervisor can stop children in order.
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
        self.recorded = DemoProcess.of(name, self.process.pid)
        self._reader = threading.Thread(target=self._read, name=f"log of {name}", daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self.last_lines.append(line.rstrip())
                self._print_line(self.name, line.rstrip())

    @property
    def exit_code(self) -> int | None:
        """The process's exit code, or None while it is running."""
        return self.process.poll()

    def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the process to end, and return whether it did."""
        try:
            self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        self._reader.join(1)
        return True

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process if it is still running."""
        if self.exit_code is None:
            self.process.send_signal(number)


class Supervisor:
    """Starts, watches and stops the child processes of one demo."""

    def __init__(
        self, directory: Path, layout: Layout, print_line: Callable[[str, str], None]
    ) -> None:
        self.directory = directory
        self.layout = layout
        self.print_line = print_line
        self.children: list[Child] = []
        self.record = ProcessList(directory)
        self.stopping = threading.Event()
        self._signals = 0

    def handle_signals(self) -> None:
        """Install handlers so that Ctrl-C, SIGTERM or SIGHUP stops the demo cleanly, and a second
        signal kills it.
        """
        signal.signal(signal.SIGINT, self._signalled)
        signal.signal(signal.SIGTERM, self._signalled)
        signal.signal(signal.SIGHUP, self._signalled)

    def _signalled(self, number: int, frame: object) -> None:
        self._signals += 1
        self.stopping.set()

    @property
    def hurried(self) -> bool:
        """Whether a second stop signal has arrived, so that children are killed without waiting."""
        return self._signals > 1

    def start(self, node_id: str, kind: str, *arguments: str) -> Child:
        """Start a `manage.py` child process for a node, and record it in `processes.json`."""
        environment = child_environment(self.directory, self.layout, node_id)
        child = Child(f"{node_id} {kind}", list(arguments), environment, self.print_line)
        self.children.append(child)
        self.record.save(
            [DemoProcess.of("demo", os.getpid()), *(c.recorded for c in self.children)]
        )
        return child

    def ended(self) -> list[Child]:
        """Return the children that have ended and have not been reported yet, and mark them as
        reported.
        """
        found = [c for c in self.children if not c.reported and c.exit_code is not None]
        for child in found:
            child.reported = True
            child.wait(0)  # Its last lines, which say why, may still be in the pipe.
        return found

    def stop(self) -> list[str]:
        """Stop all processes, including those restarted by hand, and return the names of any
        killed.

        Sites and workers stop before the raftnodes through which they write.
        """
        nodes = [child for child in self.children if child.name.endswith(" node")]
        others = [child for child in self.children if child not in nodes]
        killed = self._stop(others, SITE_STOP_TIMEOUT_S)
        for process in started_by_hand(self.directory, [child.recorded for child in nodes]):
            timeout_s = 0.0 if self.hurried else NODE_STOP_TIMEOUT_S
            killed += [p.name for p in end([process], timeout_s)]
        killed += self._stop(nodes, NODE_STOP_TIMEOUT_S)
        self.record.forget()
        return killed

    def _stop(self, children: Iterable[Child], timeout_s: float) -> list[str]:
        running = [child for child in children if child.exit_code is None]
        for child in running:
            child.send(signal.SIGTERM)
        deadline = time.monotonic() + timeout_s
        while any(child.exit_code is None for child in running):
            if self.hurried or time.monotonic() >= deadline:
                break
            time.sleep(POLL_S)
        killed = [child for child in running if child.exit_code is None]
        for child in killed:
            child.send(signal.SIGKILL)
        for child in running:
            child.wait(5)
        return [child.name for child in killed]
