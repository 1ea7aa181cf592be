"""Offsets the wall clock by the number of seconds given in a file in the machine's directory."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

FILE = "clock"


def install(directory: Path) -> None:
    """Add the file's offset to `time.time()` and `time.time_ns()`. Called by the settings."""
    true_ns = time.time_ns

    def time_ns() -> int:
        with suppress(FileNotFoundError):
            return true_ns() + 10**9 * int((directory / FILE).read_text())
        return true_ns()

    time.time_ns = time_ns
    time.time = lambda: time_ns() / 1e9  # noqa: TID251


def set_clock(directory: Path, ahead_s: int) -> None:
    """Set the clock of all processes of the machine that uses `directory`."""
    draft = directory / f"{FILE}.new"
    draft.write_text(f"{ahead_s}")
    draft.replace(directory / FILE)
