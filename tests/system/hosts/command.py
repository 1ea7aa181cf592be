"""A command on a laptop, which a test can watch and interrupt."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from tests.support.waiting import wait_until
from tests.system.hosts.laptop import Laptop

TIMEOUT_S = 1200


class Result(NamedTuple):
    status: int
    output: str


class Command:
    """The log has the time of each line, so that you can compare it with the hosts' journals."""

    def __init__(self, laptop: Laptop, script: str, log: Path) -> None:
        self.log = log
        self.output = ""
        self.last_line = ""
        self.started_at = time.monotonic()
        self.duration_s = 0.0
        log.touch()
        self._process = laptop.start(
            script,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def is_running(self) -> bool:
        return self._reader.is_alive()

    def wait_for(self, text: str) -> None:
        """Wait until the command has printed this text."""
        what = f"{text!r} in {self.log}"
        wait_until(lambda: text in self.output or not self.is_running, what, TIMEOUT_S)
        assert text in self.output, self.output

    def send_signal(self, number: int) -> None:
        """Send a signal to the command and to its SSH clients."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, number)

    def wait(self) -> Result:
        self._reader.join(TIMEOUT_S)
        assert not self.is_running, f"The command that writes to {self.log} did not exit."
        return Result(self._process.wait(), self.output)

    def close(self) -> None:
        self.send_signal(signal.SIGKILL)
        self.wait()

    def _read(self) -> None:
        with self._process.stdout as lines, self.log.open("w", buffering=1) as log:
            for line in lines:
                self.output += line
                self.last_line = line
                log.write(f"{datetime.now(UTC):%H:%M:%S} {line}")
        self.duration_s = time.monotonic() - self.started_at
