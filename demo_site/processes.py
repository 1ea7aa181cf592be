"""Finds and stops the processes of a demo, which `.demo/processes.json` lists.

A process is identified by its PID and its start time, so that a PID which the system has reused for
another process is never signalled. Processes that the user has restarted by hand are found through
their files and locks in the demo's folders.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

POLL_S = 0.1
KILL_TIMEOUT_S = 5.0
SITE_FILE = "site.json"
"""The file in a node's folder that identifies the process of the node's web server."""
WORKER_FILE = "worker.json"
"""The file in a node's folder that identifies the process of the node's Celery worker."""


def started_at(pid: int) -> str:
    """Return a process's start time as an opaque string, or an empty string if it is
    not running."""
    try:
        # The command's name may hold spaces and brackets: count fields after the last one.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        if Path("/proc/self/stat").exists():
            return ""
        asked = ["ps", "-o", "lstart=,state=", "-p", str(pid)]
        answer = subprocess.run(asked, capture_output=True, text=True, check=False).stdout.split()  # noqa: S603
        return "" if not answer or answer[-1].startswith("Z") else " ".join(answer[:-1])
    state, ticks = fields[0], fields[19]
    return "" if state in "ZX" else f"{boot} {ticks}"


def command_of(pid: int) -> list[str]:
    """Return a process's command line, or an empty list if there is no such process."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode("utf-8", "replace").split("\0")
    except OSError:
        if Path("/proc/self/stat").exists():
            return []
        asked = ["ps", "-o", "command=", "-p", str(pid)]
        return subprocess.run(asked, capture_output=True, text=True, check=False).stdout.split()  # noqa: S603


@dataclass(frozen=True)
class DemoProcess:
    """One process of a demo, identified by its PID and start time."""

    name: str
    pid: int
    started: str

    @classmethod
    def of(cls, name: str, pid: int) -> DemoProcess:
        """Identify the running process with this PID."""
        return cls(name, pid, started_at(pid))

    def alive(self) -> bool:
        """Return whether this process is still running, and not just another one with its PID."""
        return bool(self.started) and started_at(self.pid) == self.started

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to this process if it is still running."""
        if self.alive():
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:
                return


class ProcessList:
    """The file `processes.json`, which lists the supervisor and then its children."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "processes.json"

    def save(self, processes: Iterable[DemoProcess]) -> None:
        """Replace the file atomically with a list of these processes."""
        text = json.dumps([[p.name, p.pid, p.started] for p in processes])
        partial = self._path.with_suffix(".partial")
        partial.write_text(text)
        partial.replace(self._path)

    def load(self) -> list[DemoProcess]:
        """Return the listed processes that are still running."""
        try:
            saved = json.loads(self._path.read_text())
        except FileNotFoundError:
            return []
        return [process for process in (DemoProcess(*row) for row in saved) if process.alive()]

    def forget(self) -> None:
        """Delete the file, because the demo has ended."""
        self._path.unlink(missing_ok=True)


def register_site(node_folder: Path, file: str = SITE_FILE) -> None:
    """Note this process in a node's folder, so that `started_by_hand` can find it."""
    node_folder.mkdir(parents=True, exist_ok=True)
    kind = file.removesuffix(".json")
    process = DemoProcess.of(f"{node_folder.name} {kind}", os.getpid())
    text = json.dumps([process.name, process.pid, process.started])
    (node_folder / file).write_text(text)


def started_by_hand(directory: Path, others: Iterable[DemoProcess] = ()) -> list[DemoProcess]:
    """Return the running processes that use the demo's folders and are not among `others`.

    Sites and workers come before raftnodes, which is the order in which to stop them.
    """
    known = {process.pid for process in others}
    registered = [*directory.glob(f"n*/{SITE_FILE}"), *directory.glob(f"n*/{WORKER_FILE}")]
    sites = [_site(path) for path in sorted(registered)]
    nodes = [_raftnode(path) for path in sorted(directory.glob("n*/raft/lock"))]
    return [p for p in (*sites, *nodes) if p is not None and p.alive() and p.pid not in known]


def _site(path: Path) -> DemoProcess | None:
    try:
        return DemoProcess(*json.loads(path.read_text()))
    except (OSError, ValueError, TypeError):  # The process ended, or was killed while writing.
        return None


def _raftnode(lock: Path) -> DemoProcess | None:
    """Return the raftnode process that holds this data directory lock, or None if none does."""
    try:
        with lock.open() as file:
            holder = file.read().strip()
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                pass  # The lock is held, so the PID in the file is not stale.
            else:
                return None
    except OSError:
        return None
    if not holder.isdigit() or "raftnode" not in command_of(int(holder)):
        return None
    return DemoProcess.of(f"{lock.parent.parent.name} node", int(holder))


def end(processes: Iterable[DemoProcess], timeout_s: float) -> list[DemoProcess]:
    """Send SIGTERM to the processes, kill those still running after `timeout_s`, and return the
    killed ones.
    """
    ending = list(processes)
    for process in ending:
        process.signal(signal.SIGTERM)
    for process in (left := wait_for_end(ending, timeout_s)):
        process.signal(signal.SIGKILL)
    wait_for_end(left, KILL_TIMEOUT_S)
    return left


def wait_for_end(processes: Iterable[DemoProcess], timeout_s: float) -> list[DemoProcess]:
    """Wait up to `timeout_s` for the processes to end, and return those that are still running."""
    deadline = time.monotonic() + timeout_s
    left = list(processes)
    while left := [process for process in left if process.alive()]:
        if time.monotonic() >= deadline:
            break
        time.sleep(POLL_S)
    return left
