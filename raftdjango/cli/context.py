"""Run a command in the loaded project, and give it a terminal and the site's machines."""

from __future__ import annotations

import shutil
import sys
from contextlib import ExitStack
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.management.base import CommandError

from raftdjango.cli.catalog import Needs
from raftdjango.fileio.output import flush_each_line
from raftdjango.fileio.unix import IS_UNIX
from raftdjango.hosting.deploy.config import read_config
from raftdjango.hosting.deploy.console import Console
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.management.site_errors import site_errors
from raftdjango.management.terminal import Terminal
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from argparse import Namespace
    from pathlib import Path

    from raftdjango.cli.catalog import Command
    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.raftsite.session import Session


class Context:
    """What a command works with."""

    def __init__(self, terminal: Terminal, directory: Path, options: Namespace) -> None:
        self.terminal = terminal
        self.console = Console(terminal)
        self.directory = directory
        """The directory in which the user typed the command."""
        self.cleanup = ExitStack()
        self._options = options

    @cached_property
    def session(self) -> Session:
        """The site's machines, each of which is contacted when it is first needed."""
        _check_computer()
        from raftdjango.hosting.raftsite.session import Session  # Windows cannot import this.

        return Session(
            read_config(),
            self.console,
            self.cleanup,
            getattr(self._options, "node", None),
            trust_new_hosts=self._options.trust_new_hosts,
        )


class Invocation(OperatorCommand):
    """One run of a command, with the streams and the protection of an operator command."""

    requires_system_checks = ()  # The checks need the machines' secrets and files.

    def __init__(self, command: Command, options: Namespace, directory: Path) -> None:
        super().__init__()
        self._command = command
        self._options = options
        self._directory = directory

    def handle(self, **django_options: Any) -> None:
        """Run the command, and exit if it fails."""
        flush_each_line()
        values = vars(self._options)
        terminal = Terminal(
            self, wants_json=bool(values.get("json")), assume_yes=bool(values.get("yes"))
        )
        try:
            self._run(Context(terminal, self._directory, self._options))
        except CommandError as error:
            terminal.warn(str(error), is_error=True)
            sys.exit(error.returncode)
        finally:
            terminal.end_progress()

    def _run(self, context: Context) -> None:
        module = self._command.module
        interrupt_message = getattr(module, "INTERRUPT_MESSAGE", "")
        with site_errors(context.console, interrupt_message), context.cleanup:
            if self._command.needs is Needs.SITE:
                context.console.warn(_describe_site(context.session.config))
            module.run(context, self._options)


def _check_computer() -> None:
    """Raise `OperationAborted` unless this computer has what the site's commands require."""
    if not IS_UNIX:
        raise OperationAborted("This command requires Linux or macOS. On Windows, use WSL.")
    if shutil.which("ssh") is None:
        raise OperationAborted("This command requires 'ssh'. Install the OpenSSH client.")


def _describe_site(config: Config) -> str:
    # A staging site often has the same name as production.
    name = config.domains[0] if config.domains else config.name
    hosts = ", ".join(map(config.host, config.nodes))
    return f"Site: {name} on {hosts} ({settings.SETTINGS_MODULE})"


def run_in_project(command: Command, options: Namespace, directory: Path) -> None:
    """Run a command after Django has been set up."""
    Invocation(command, options, directory).run_from_argv(["raftdjango", command.name])
