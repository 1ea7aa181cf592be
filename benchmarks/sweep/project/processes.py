"""Run a command in a new process, on the machine on which the case runs."""

from __future__ import annotations

import subprocess
import sys


def python(*arguments: str) -> str:
    """Run Python, assert that it succeeds, and return its output."""
    done = subprocess.run(
        [sys.executable, *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def manage(*arguments: str) -> str:
    return python("-m", "django", *arguments)
