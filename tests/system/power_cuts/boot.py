"""One boot of a machine: a mount namespace with its own boot id, and the processes in it.

The namespace identifies the machine's processes, including daemons that have left their parents.
A small init process creates the namespace. When its standard input closes, init kills every process
in the namespace, so no process keeps a disk mounted after a test run was killed.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import uuid
from contextlib import suppress
from pathlib import Path

from tests import ROOT
from tests.system.power_cuts import linux

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Boot:
    """A running machine. A new process joins it by calling `enter(boot.init_pid)`."""

    def __init__(self) -> None:
        linux.isolate_test_process()
        self._init = subprocess.Popen(
            [sys.executable, "-S", "-m", __name__],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Init must survive a signal to the test's process group.
        )
        self.init_pid = self._init.pid
        self.id = self._init.stdout.readline().strip()
        assert self.id, "The init process could not create a mount namespace."

    def contains(self, pid: int) -> bool:
        return pid in _processes(self.init_pid)

    def freeze(self) -> None:
        """Stop all processes, so that none of them can react to the shutdown of its disk."""
        # A thread with a pending SIGSTOP cannot return from its system call. Signaling each thread
        # therefore avoids waiting for it, and a power cut can interrupt a write or a sync.
        stopped: set[tuple[int, int]] = set()
        while running := _threads(self.init_pid) - stopped:
            for pid, thread_id in running:
                with suppress(ProcessLookupError):
                    linux.call("tgkill", pid, thread_id, signal.SIGSTOP)
            stopped |= running

    def kill(self) -> None:
        """Kill all processes, but keep the machine running with the same boot id."""
        _kill_all(self.init_pid)

    def close(self) -> None:
        """Kill all processes, and end this boot."""
        if self._init.returncode is None:
            self._init.communicate()
        assert self._init.returncode == 0


def enter(init_pid: int) -> None:
    """Move this process, which must have a single thread, to the machine of an init process."""
    directory = Path.cwd()
    with Path(f"/proc/{init_pid}/ns/mnt").open("rb") as namespace:
        linux.call("setns", namespace.fileno(), linux.CLONE_NEWNS)
    os.chdir(directory)


def _processes(init_pid: int) -> list[int]:
    """Return the ids of the other processes in the namespace of an init process."""
    namespace = Path(f"/proc/{init_pid}/ns/mnt").readlink()
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process may have exited.
            if (process / "ns/mnt").readlink() == namespace:
                pids.append(int(process.name))
    pids.remove(init_pid)
    return pids


def _threads(init_pid: int) -> set[tuple[int, int]]:
    threads = set()
    for pid in _processes(init_pid):
        with suppress(OSError):
            threads |= {(pid, int(task.name)) for task in Path(f"/proc/{pid}/task").iterdir()}
    return threads


def _kill_all(init_pid: int) -> None:
    while pids := _processes(init_pid):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def _run_init() -> None:
    linux.unshare_mounts()
    with tempfile.NamedTemporaryFile("w", buffering=1) as file:
        file.write(f"{uuid.uuid4()}\n")
        os.fchmod(file.fileno(), 0o444)
        linux.mount(file.name, BOOT_ID, flags=linux.MS_BIND)
    sys.stdout.write(BOOT_ID.read_text())
    sys.stdout.flush()
    sys.stdin.read()
    _kill_all(os.getpid())


if __name__ == "__main__":
    _run_init()
