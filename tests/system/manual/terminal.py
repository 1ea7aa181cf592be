"""A shell into which a test types the commands that a page prints."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests import ROOT
from tests.support.waiting import wait_until


class Terminal:
    """A bash shell that exits at the first failure.

    Its output is recorded, including the output of background jobs.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._screen = directory / "screen"
        self._seen = 0
        environment = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
        }
        with self._screen.open("wb") as screen:
            self._bash = subprocess.Popen(
                ["bash", "-e"],
                cwd=directory,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=screen,
                stderr=screen,
                bufsize=0,
                start_new_session=True,
            )

    def run(self, commands: str) -> None:
        """Type the commands, and wait for the prompt."""
        self._seen = len(self.everything())
        self._bash.stdin.write(f'{{\n{commands}}} </dev/null\necho "prompt $PWD"\n'.encode())
        self.directory = Path(wait_until(self._prompt, f"the end of {commands}")[1])

    def _prompt(self) -> re.Match[str] | None:
        assert self._bash.poll() is None, "a command has failed"
        return re.search(r"^prompt (.+)\n", self.output(), re.MULTILINE)

    def output(self) -> str:
        """Return what was printed since the last commands were typed."""
        return self.everything()[self._seen :]

    def everything(self) -> str:
        return self._screen.read_text()

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()
