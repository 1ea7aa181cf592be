"""Let coverage.py measure the processes that tests start."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import suppress

from tests.support.harness.forked import Process

SAVE_TIMEOUT_S = 15.0


def coverage_variables() -> dict[str, str]:
    """Return the variables to add to an environment that is built from scratch."""
    return {name: value for name, value in os.environ.items() if name.startswith("COVERAGE_")}


def save_coverage(*processes: Process | None) -> None:
    """If coverage is being measured, terminate the processes so that they save their data.

    Call this before killing them in a teardown. A stuck process may still be running afterward.
    """
    if "COVERAGE_PROCESS_CONFIG" not in os.environ:
        return
    started = [process for process in processes if process]
    for process in started:
        with suppress(ProcessLookupError):
            process.terminate()
            process.send_signal(signal.SIGCONT)  # The test may have paused the process.
    for process in started:
        with suppress(subprocess.TimeoutExpired):
            process.wait(SAVE_TIMEOUT_S)
