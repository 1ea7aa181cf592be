"""Change, commit and deploy a project as its developers would."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tests.system.hosts.laptop import Laptop
from tests.system.hosts.waiting import wait_until

API_KEY = "key-for-a-third-party-service"
"""The value of the variable API_KEY, which only the first laptop has."""
DEPLOY_TIMEOUT_S = 1200


class Result(NamedTuple):
    status: int
    output: str


class Checkout:
    """The project's Git checkout in `~/mysite` on a laptop."""

    def __init__(self, laptop: Laptop, logs: Path) -> None:
        self.laptop = laptop
        self.directory = laptop.home / "mysite"
        self.raftdjango: Path | None = None
        """The sources of the release that runs the deploy, instead of the working tree."""
        self._logs = logs

    def run(self, script: str) -> str:
        return self.laptop.run(f"cd mysite; {script}")

    def replace(self, name: str, old: str, new: str) -> None:
        path = self.directory / name
        text = path.read_text()
        assert text.count(old) == 1, f"{name} does not contain {old!r} exactly once."
        path.write_text(text.replace(old, new))

    def append(self, name: str, text: str) -> None:
        with (self.directory / name).open("a") as file:
            file.write(f"{text}\n")

    def commit(self, message: str) -> None:
        self.run(f"git add --all; git commit --message {shlex.quote(message)}")

    def deploy(self, *options: str, kill_when: Callable[[], bool] | None = None) -> Result:
        """Run `raftctl deploy`. If `kill_when` returns true meanwhile, kill the command."""
        command = "python manage.py raftctl deploy --settings mysite.production --yes"
        script = f"cd mysite; exec {command} {shlex.join(options)}"
        if "API_KEY" in options:
            script = f"export API_KEY={API_KEY}; {script}"
        if self.raftdjango:
            script = f"export PYTHONPATH={self.raftdjango}; {script}"
        number = len(list(self._logs.glob("deploy-*.log"))) + 1
        log = self._logs / f"deploy-{number:02}.log"
        with log.open("w") as output:
            process = self.laptop.start(
                script, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
            )
        try:
            wait_until(
                lambda: process.poll() is not None or (kill_when and kill_when()),
                f"the deploy that writes to {log}",
                DEPLOY_TIMEOUT_S,
            )
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
        return Result(process.wait(), log.read_text())
