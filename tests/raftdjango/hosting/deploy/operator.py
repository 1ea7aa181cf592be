"""A user who types the commands of the console script for simulated machines."""

import io
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

from django.core.management.base import BaseCommand

from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.parser import Parser
from raftdjango.cli.terminal import Terminal
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.environment import parse_env_file
from raftdjango.hosting.over_ssh.session import Session


class Operator:
    """A user of the console script. The site is staging, so that advice must name it."""

    def __init__(self, fleet, monkeypatch):
        self.fleet = fleet
        self._monkeypatch = monkeypatch
        monkeypatch.setenv("RAFTDJANGO_SITE_OPTION", "--site staging")
        monkeypatch.setenv("XDG_DATA_HOME", str(fleet.directory / "data"))
        monkeypatch.setenv("HOME", str(fleet.directory / "home"))

    def release(self, version, **variables):
        """Deploy a version with changed variables, and return its id."""
        for name, value in variables.items():
            self._monkeypatch.setenv(name, value)
        return self.fleet.deploy(version, copied_variables=list(variables))["release"]

    def type(self, line, *answers):
        """Run a command, on a terminal if there are answers, and return its output."""
        name, *words = line.split()
        options = Parser(COMMANDS[name]).parse(words)
        output = io.StringIO()
        command = BaseCommand(stdout=output, stderr=output)
        terminal = Terminal(command, wants_json=False, assume_yes=options.yes)
        with (
            mock.patch("sys.stdin", SimpleNamespace(isatty=lambda: bool(answers))),
            mock.patch("builtins.input", side_effect=answers),
            ExitStack() as cleanup,
        ):
            session = Session(self.fleet.config, Console(terminal), cleanup)
            context = SimpleNamespace(terminal=terminal, session=session)
            COMMANDS[name].load().run_on_site(options, context)
        return output.getvalue()

    def values(self, name):
        """Return the values that a variable has in the running services."""
        hosts = self.fleet.hosts.values()
        texts = [host.environments[unit] for host in hosts for unit in host.running]
        return {parse_env_file(text, "").get(name) for text in texts}
