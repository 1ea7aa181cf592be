"""Run a job's program so that it cannot outlive the process that holds the job's lock."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
POLL_INTERVAL_S = 1.0
KILL_DELAY_S = 2.0
"""How long a program gets to exit after SIGTERM. Its next run may already be waiting."""
WATCHDOG_SCRIPT = "trap '' HUP INT TERM; echo; read line || kill -s KILL 0"
"""A shell script that kills its process group if it reaches EOF on stdin before reading a line.

This happens when the parent process dies.
"""


def run_program(
    command: Sequence[str], variables: Mapping[str, str], should_stop: Callable[[], bool]
) -> int:
    """Run a program with this process's output streams, and return its exit status.

    `variables` are added to its environment. The program and its children are stopped as soon as
    `should_stop` returns True.

    As in a shell, the status is 128 + N if the program is killed by signal N. Raise `OSError` if
    the program cannot be started.
    """
    # The program runs in a background process group, so reading from a terminal would suspend it.
    stdin = subprocess.DEVNULL if os.isatty(0) else None
    with _watched_process_group() as process_group_id, _forwarding_signals(process_group_id):
        process = subprocess.Popen(  # noqa: S603
            command, stdin=stdin, process_group=process_group_id, env={**os.environ, **variables}
        )
        while not _has_exited(process, POLL_INTERVAL_S):
            if should_stop():
                os.killpg(process_group_id, signal.SIGTERM)
                _has_exited(process, KILL_DELAY_S)
                os.killpg(process_group_id, signal.SIGKILL)
                break
        status = process.wait()
    return status if status >= 0 else 128 - status


def follow_program(
    command: Sequence[str],
    directory: Path,
    variables: Mapping[str, str],
    show: Callable[[str], None],
) -> int:
    """Run a program that must survive a hang-up, and return its exit status.

    The program has no terminal. Each line of its output is passed to `show`, or is dropped if that
    fails. Ctrl-C and SIGTERM still reach the program.
    """
    previous_handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        process = subprocess.Popen(  # noqa: S603
            command,
            cwd=directory,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="backslashreplace",
            start_new_session=True,
        )
        with process, _forwarding_signals(process.pid):
            for line in process.stdout or ():
                with suppress(OSError, UnicodeError):
                    show(line.removesuffix("\n"))
    finally:
        signal.signal(signal.SIGHUP, previous_handler)
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


def _has_exited(process: subprocess.Popen[bytes], timeout_s: float) -> bool:
    with suppress(subprocess.TimeoutExpired):
        process.wait(timeout_s)
    return process.returncode is not None


@contextmanager
def _watched_process_group() -> Iterator[int]:
    """Yield the id of a new process group, which is killed unless the block exits normally."""
    with subprocess.Popen(  # noqa: S603
        ["/bin/sh", "-c", WATCHDOG_SCRIPT],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        process_group=0,
    ) as watchdog:
        assert watchdog.stdin is not None
        assert watchdog.stdout is not None
        watchdog.stdout.readline()  # Wait until the watchdog ignores the forwarded signals.
        yield watchdog.pid
        with suppress(BrokenPipeError):  # The job may have killed its own process group.
            watchdog.stdin.write(b"\n")


@contextmanager
def _forwarding_signals(process_group_id: int) -> Iterator[None]:
    def forward(signal_number: int, frame: object) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process_group_id, signal_number)

    previous_handlers = {}
    for signal_number in FORWARDED_SIGNALS:
        # Leave ignored signals alone, such as SIGHUP when the command runs under `nohup`.
        if signal.getsignal(signal_number) != signal.SIG_IGN:
            previous_handlers[signal_number] = signal.signal(signal_number, forward)
    try:
        yield
    finally:
        for signal_number, handler in previous_handlers.items():
            signal.signal(signal_number, handler)
