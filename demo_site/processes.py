"""Helpers for finding and stopping the demo's processes.

The supervisor lists its processes in `.demo/processes.json`. Processes that the user has restarted
manually are not in that list, so they are found through the files and locks in the nodes'
directories instead.

A process is identified by its start time as well as its PID. This prevents a signal from being sent
to an unrelated process after the operating system has reused the PID.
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

POLL_INTERVAL_S = 0.1
KILL_TIMEOUT_S = 5.0
SITE_FILE = "site.json"
"""Name of the file in a node's directory that identifies the node's web server process."""
WORKER_FILE = "worker.json"
"""Name of the file in a node's directory that identifies the node's Celery worker process."""


def started_at(pid: int) -> str:
    """Return the start time of a process as an opaque string, or "" if it is not running."""
    try:
        # The command name may contain spaces and parentheses, so split after the last ")".
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        if Path("/proc/self/stat").exists():
            return ""
        fields = _run_ps(pid, "lstart=,state=")
        if not fields or fields[-1].startswith("Z"):
            return ""
        return " ".join(fields[:-1])
    state = fields[0]
    start_ticks = fields[19]
    # A zombie (Z) or dead (X) process has already exited.
    return "" if state in "ZX" else f"{boot_id} {start_ticks}"


def command_line(pid: int) -> list[str]:
    """Return the command line of a process, or an empty list if the process does not exist."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode("utf-8", "replace").split("\0")
    except OSError:
        if Path("/proc/self/stat").exists():
            return []
        return _run_ps(pid, "command=")


def _run_ps(pid: int, columns: str) -> list[str]:
    """Return the words that `ps` prints for a process. This is used on systems without /proc."""
    command = ["ps", "-o", columns, "-p", str(pid)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    return result.stdout.split()


@dataclass(frozen=True)
class DemoProcess:
    """A process that belongs to the demo, identified by its PID and start time."""

    name: str
    pid: int
    started: str

    @classmethod
    def of(cls, name: str, pid: int) -> DemoProcess:
        """Return a `DemoProcess` for the process that currently has the given PID."""
        return cls(name, pid, started_at(pid))

    def alive(self) -> bool:
        """Return whether the process is still running, taking PID reuse into account."""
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
        """Atomically replace the file with a list of the given processes."""
        text = json.dumps([[process.name, process.pid, process.started] for process in processes])
        temporary_path = self._path.with_suffix(".partial")
        temporary_path.write_text(text)
        temporary_path.replace(self._path)

    def load(self) -> list[DemoProcess]:
        """Return the listed processes that are still running."""
        try:
            saved = json.loads(self._path.read_text())
        except FileNotFoundError:
            return []
        processes = [DemoProcess(*row) for row in saved]
        return [process for process in processes if process.alive()]

    def delete(self) -> None:
        """Delete the file if it exists."""
        self._path.unlink(missing_ok=True)


def register_process(node_directory: Path, filename: str = SITE_FILE) -> None:
    """Record the current process in a node's directory for `find_manually_started()`."""
    node_directory.mkdir(parents=True, exist_ok=True)
    kind = filename.removesuffix(".json")
    process = DemoProcess.of(f"{node_directory.name} {kind}", os.getpid())
    text = json.dumps([process.name, process.pid, process.started])
    (node_directory / filename).write_text(text)


def find_manually_started(
    directory: Path, exclude: Iterable[DemoProcess] = ()
) -> list[DemoProcess]:
    """Return the running processes that use the demo's directory and are not in `exclude`.

    The result is in shutdown order: web servers and Celery workers first, followed by raftnodes.
    """
    excluded_pids = {process.pid for process in exclude}
    paths = [*directory.glob(f"n*/{SITE_FILE}"), *directory.glob(f"n*/{WORKER_FILE}")]
    candidates = [_read_registered_process(path) for path in sorted(paths)]
    candidates += [_find_raftnode(path) for path in sorted(directory.glob("n*/raft/lock"))]
    return [
        process
        for process in candidates
        if process is not None and process.alive() and process.pid not in excluded_pids
    ]


def _read_registered_process(path: Path) -> DemoProcess | None:
    try:
        return DemoProcess(*json.loads(path.read_text()))
    except (OSError, ValueError, TypeError):
        # The process either removed the file on exit or was killed while writing the file.
        return None


def _find_raftnode(lock: Path) -> DemoProcess | None:
    """Return the raftnode that holds the given data directory lock, or None if there is none."""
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
    if not holder.isdigit() or "raftnode" not in command_line(int(holder)):
        return None
    return DemoProcess.of(f"{lock.parent.parent.name} node", int(holder))


def terminate(processes: Iterable[DemoProcess], timeout_s: float) -> list[DemoProcess]:
    """Stop the processes with SIGTERM, and kill any that are still running after `timeout_s`.

    Return the processes that had to be killed.
    """
    targets = list(processes)
    for process in targets:
        process.signal(signal.SIGTERM)
    survivors = wait_for_exit(targets, timeout_s)
    for process in survivors:
        process.signal(signal.SIGKILL)
    wait_for_exit(survivors, KILL_TIMEOUT_S)
    return survivors


def wait_for_exit(processes: Iterable[DemoProcess], timeout_s: float) -> list[DemoProcess]:
    """Wait up to `timeout_s` for the processes to exit. Return any that are still running."""
    deadline = time.monotonic() + timeout_s
    running = list(processes)
    while running := [process for process in running if process.alive()]:
        if time.monotonic() >= deadline:
            break
        time.sleep(POLL_INTERVAL_S)
    return running
