"""Runs a job's program so that it cannot outlive the process that holds the job's lock."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
WATCHDOG = "trap '' HUP INT TERM; echo; read line || kill -s KILL 0"
"""Kills its process group if its input ends without a line, as it does when its parent dies."""


def run_program(command: Sequence[str]) -> int:
    """Run a program with this process's output streams, and return its status as a shell would.

    Raise `OSError` if the program cannot be started.
    """
    # Outside the foreground process group, a read from the terminal would suspend the program.
    stdin = subprocess.DEVNULL if os.isatty(0) else None
    with _watched_process_group() as group, _forwarding_signals(group):
        status = subprocess.call(command, stdin=stdin, process_group=group)  # noqa: S603
    return status if status >= 0 else 128 - status


@contextmanager
def _watched_process_group() -> Iterator[int]:
    """Yield the id of a new process group, which is killed unless the block ends normally."""
    with subprocess.Popen(  # noqa: S603
        ["/bin/sh", "-c", WATCHDOG],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
        process_group=0,
    ) as watchdog:
        assert watchdog.stdin is not None
        assert watchdog.stdout is not None
        watchdog.stdout.readline()  # From now on, it ignores the forwarded signals.
        yield watchdog.pid
        with suppress(BrokenPipeError):  # The job has killed its own process group.
            watchdog.stdin.write(b"\n")


@contextmanager
def _forwarding_signals(group: int) -> Iterator[None]:
    def forward(number: int, frame: object) -> None:
        with suppress(ProcessLookupError):
            os.killpg(group, number)

    previous = {
        number: signal.signal(number, forward)
        for number in FORWARDED_SIGNALS
        if signal.getsignal(number) != signal.SIG_IGN  # For example, `nohup` ignores SIGHUP.
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
