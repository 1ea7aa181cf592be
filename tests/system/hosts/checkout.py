"""Change, commit and deploy a project as its developers would."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from tests.system.hosts.command import TIMEOUT_S, Command, Result
from tests.system.hosts.laptop import Laptop
from tests.system.hosts.waiting import wait_until

API_KEY = "key-for-a-third-party-service"
"""The value of the variable API_KEY, which only the first laptop has."""
BUILD_MESSAGE = re.compile(
    r"Checking n\d|Uploading the code|Installing (the requirements|uv|Python)|These versions differ"
    r"|Preparing the release|Running manage.py collectstatic|Running check --deploy"
    r"|The requirements have not changed"
)
"""Matches the lines with which a deploy announces work that leaves the running site alone."""


class Checkout:
    """The project's Git checkout in `~/mysite` on a laptop."""

    def __init__(self, laptop: Laptop, logs: Path) -> None:
        self.laptop = laptop
        self.directory = laptop.home / "mysite"
        self.earlier_sources: Path | None = None
        """The sources of the release that runs the deploy, instead of the working tree."""
        self.uses_raftctl = False
        """Whether to deploy with `raftctl deploy`, because the laptop has an unsupported release."""
        self.settings = "mysite.production"
        self.prelude = "cd mysite"
        """The shell commands that precede every script."""
        self.commands: list[Command] = []
        self._logs = logs

    @property
    def settings_file(self) -> str:
        return self.settings.replace(".", "/") + ".py"

    def is_building(self) -> bool:
        """Return whether a deploy is running, and is only inspecting or building a release."""
        return any(
            command.is_running and BUILD_MESSAGE.search(command.last_line)
            for command in self.commands[-1:]
        )

    def run(self, script: str) -> str:
        return self.laptop.run(f"{self.prelude}; {script}")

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

    def start(self, script: str, name: str) -> closing[Command]:
        """Start a script with a log file. The script is killed at the end of the `with` block."""
        number = len(list(self._logs.glob(f"{name}-*.log"))) + 1
        log = self._logs / f"{name}-{number:02}.log"
        self.commands.append(Command(self.laptop, f"{self.prelude}; {script}", log))
        return closing(self.commands[-1])

    def raftdjango(self, name: str, *arguments: str) -> Result:
        """Run a command without a terminal, as in CI."""
        with self.start(f"exec raftdjango {name} {shlex.join(arguments)}", name) as command:
            return command.wait()

    def start_deploy(self, *options: str) -> closing[Command]:
        command = "raftdjango deploy --yes --trust-new-hosts"
        if self.uses_raftctl:
            command = f"python manage.py raftctl deploy --settings {self.settings} --yes"
        script = f"exec {command} {shlex.join(options)}"
        if "API_KEY" in options:
            script = f"export API_KEY={API_KEY}; {script}"
        if self.earlier_sources:
            script = f"export PYTHONPATH={self.earlier_sources}; {script}"
        return self.start(script, "deploy")

    def deploy(self, *options: str, kill_when: Callable[[], bool] | None = None) -> Result:
        """Deploy the checkout. If `kill_when` returns true meanwhile, kill the command."""
        with self.start_deploy(*options) as deploy:
            if kill_when:
                what = f"the deploy that writes to {deploy.log}"
                wait_until(lambda: not deploy.is_running or kill_when(), what, TIMEOUT_S)
                deploy.close()
            return deploy.wait()
