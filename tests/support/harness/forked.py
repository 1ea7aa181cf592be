"""Start Python processes quickly by forking a process that has already imported Django.

A new interpreter needs two seconds of CPU time to import Django and raftdjango, and a single test
starts a dozen processes.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.reduction import DupFd
from pathlib import Path
from typing import IO, Any

ROOT = Path(__file__).resolve().parents[3]
"""The repository's root directory.

`tests.ROOT` is unavailable if another project's `tests` package shadows this one.
"""
GC_THRESHOLD = 50_000
"""Allocations between garbage collections in a management command.

Application processes keep Python's default, because tests and benchmarks observe their resources.
"""

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tests.support.harness.preloaded"])

Stream = int | IO[Any]


class Forked:
    """A forked `python -m command`, with the methods of `subprocess.Popen` that tests need."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        cwd: Path,
        env: Mapping[str, str],
        stdin: Stream,
        stdout: Stream,
        stderr: Stream,
        preexec_fn: Callable[[], object] | None = None,
    ) -> None:
        streams = [_Inherited(stream) for stream in (stdin, stdout, stderr)]
        # As a daemon, the process does not outlive the tests.
        self._process = _context.Process(
            target=_run, args=(command, cwd, dict(env), streams, preexec_fn), daemon=True
        )
        self._process.start()
        assert self._process.pid
        self.pid = self._process.pid

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = Forked | subprocess.Popen[bytes]


def run_module(
    command: Sequence[str], root: Path, *, may_fork: bool = True, **options: Any
) -> Process:
    """Start `python -m command` with the sources in `root`, and with `Popen`-style `options`.

    Another release's sources need a new interpreter. Benchmarks that measure a process's memory or
    startup time also need a new interpreter, so they pass `may_fork=False`.
    """
    if may_fork and root == ROOT:
        return Forked(command, cwd=root, **options)
    return subprocess.Popen([sys.executable, "-m", *command], cwd=root, **options)


class _Inherited:
    """A stream that is unpickled as a file descriptor in the new process."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def __reduce__(self) -> tuple[Any, ...]:
        if self._stream == subprocess.DEVNULL:
            return os.open, (os.devnull, os.O_RDWR)
        number = self._stream if isinstance(self._stream, int) else self._stream.fileno()
        return _take, (DupFd(number),)


def _take(inherited: Any) -> int:
    number: int = inherited.detach()
    return number


def _run(
    command: Sequence[str],
    cwd: Path,
    env: dict[str, str],
    streams: list[int],
    preexec_fn: Callable[[], object] | None,
) -> None:
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(env)
    os.chdir(cwd)
    if preexec_fn is not None:
        preexec_fn()
    if command[0] == "django":
        gc.set_threshold(GC_THRESHOLD)
    sys.argv = list(command)
    runpy.run_module(command[0], run_name="__main__", alter_sys=True)
