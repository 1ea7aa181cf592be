"""Start a program in advance, and give it its input later.

The program must do nothing if its standard input is closed without data. That happens however this
process ends, so a deploy that fails or disconnects leaves nothing behind.
"""

from __future__ import annotations

import subprocess
import tempfile
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

READY_LINE = "Waiting for input.\n"


class PreloadedProcess:
    """A program that prints `READY_LINE`, and then reads its standard input."""

    def __init__(self, command: Sequence[str | Path], **options: Any) -> None:
        """Start the program, and wait until it is ready or has exited."""
        # Nothing reads the errors at first, so a pipe could fill up.
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._errors, **options
        )
        assert self._process.stdout is not None
        self._has_loaded = any(line.endswith(READY_LINE) for line in self._process.stdout)

    def is_ready(self) -> bool:
        """Return whether the program is waiting for its input."""
        return self._has_loaded and self._process.poll() is None

    def run(self, text: str) -> subprocess.CompletedProcess[str]:
        """Send the input, and wait until the program has exited."""
        process = self._process
        with self._errors:
            output, _ = process.communicate(text)
            self._errors.seek(0)
            errors = self._errors.read().decode(errors="replace")
        return subprocess.CompletedProcess(process.args, process.returncode, output, errors)

    def discard(self) -> None:
        """End the program without using it."""
        with self._errors, self._process:
            self._process.kill()
