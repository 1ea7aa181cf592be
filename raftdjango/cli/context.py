"""Run a command in the loaded project, and give it a terminal and the site's machines."""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.management.base import CommandError

from raftdjango.cli.catalog import Runs
from raftdjango.cli.terminal import Terminal
from raftdjango.hosting.deploy.config import read_config
from raftdjango.hosting.deploy.console import Console
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.ops.errors import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_NOT_ATTEMPTED,
    OperationAborted,
    UsageError,
)
from raftdjango.utils.files.output import command_output, flush_each_line
from raftdjango.utils.files.unix import IS_UNIX

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterator, Sequence

    from raftdjango.cli.catalog import Entry
    from raftdjango.cli.command import Command
    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.over_ssh.relay import EventHandlers, Result
    from raftdjango.hosting.over_ssh.session import Session


class Context:
    """What a command works with on the developer's computer."""

    def __init__(self, command: type[Command], options: Namespace, terminal: Terminal) -> None:
        self.terminal = terminal
        self.console = Console(terminal)
        """Writes to the terminal without showing the machines' secrets."""
        self.cleanup = ExitStack()
        self._command = command
        self._options = options

    @cached_property
    def session(self) -> Session:
        """The site's machines, each of which is contacted when it is first needed."""
        _check_computer()
        from raftdjango.hosting.over_ssh.session import Session  # Windows cannot import this.

        return Session(
            read_config(),
            self.console,
            self.cleanup,
            self._options.machine,
            trust_new_hosts=self._options.trust_new_hosts,
        )

    def run_on_machine(self) -> None:
        """Run the command line on the best machine, and finish as it does."""
        self.finish(self.send(self.session.choose(self.session.machines())))

    def repair_machine(self, words: Sequence[str] | None = None) -> None:
        """Run the command line on the selected machine, while its services are stopped."""
        from raftdjango.hosting.over_ssh.repairing import Repair

        name = self._command.name
        if len(self.session.nodes) > 1:
            raise UsageError(
                f"{name} acts on the files of one machine. Select it with --node, from: "
                f"{', '.join(self.session.nodes)}."
            )
        # The machine must pass its question on, so that this computer learns when files change.
        asking = [
            word for word in (self._options.words if words is None else words) if word != "--yes"
        ]
        repair = Repair(self.session, name, self._options)
        self.check_release(repair.machine)
        repair.run(
            self.terminal,
            lambda events: self.finish(self.send(repair.machine, asking, events=events)),
        )

    def send(
        self,
        machine: Machine,
        words: Sequence[str] | None = None,
        *,
        events: EventHandlers | None = None,
    ) -> Result:
        """Run this command on a machine, with the words as typed unless `words` replaces them."""
        from raftdjango.hosting.over_ssh.relay import run_raftctl

        self.check_release(machine)
        arguments = [self._command.name, *(self._options.words if words is None else words)]
        return run_raftctl(self.session, machine, arguments, self.terminal, events=events)

    def check_release(self, machine: Machine) -> None:
        """Raise `OperationAborted` if a machine would give this command another meaning."""
        if not self._command.works_with_previous_release:
            self.session.check_is_upgraded(machine, self._command.name)

    def finish(self, result: Result) -> None:
        """Print a machine's result for `--json`, and raise its error."""
        self.report(result.report)
        result.check()

    def report(self, value: Any) -> None:
        """Print a value for `--json` without the machines' secrets, unless it is None."""
        if value is not None:
            self.terminal.report(self._redact(value))

    def _redact(self, value: Any) -> Any:
        match value:
            case str():
                return self.console.redact(value)
            case list():
                return [self._redact(item) for item in value]
            case dict():
                return {key: self._redact(item) for key, item in value.items()}
        return value


class Invocation(OperatorCommand):
    """One run of a command, with the streams and the protection of an operator command."""

    requires_system_checks = ()  # The checks need the machines' secrets and files.

    def __init__(self, entry: Entry, options: Namespace) -> None:
        super().__init__()
        self._entry = entry
        self._options = options

    def execute(self, *args: Any, **django_options: Any) -> Any:
        """Apply the options for colors, which Django's parser has not seen."""
        for name in ("no_color", "force_color"):
            django_options[name] |= getattr(self._options, name)
        return super().execute(*args, **django_options)

    def handle(self, **django_options: Any) -> None:
        """Run the command, and exit if it fails."""
        flush_each_line()
        values = vars(self._options)
        terminal = Terminal(
            self, wants_json=bool(values.get("json")), assume_yes=bool(values.get("yes"))
        )
        try:
            self._run(terminal)
        except CommandError as error:
            terminal.warn(str(error), is_error=True)
            sys.exit(error.returncode)
        finally:
            terminal.end_progress()

    def _run(self, terminal: Terminal) -> None:
        command = self._entry.load()
        context = Context(command, self._options, terminal)
        with site_errors(context.console, command.interrupt_message), context.cleanup:
            if self._entry.runs is Runs.DEVELOPMENT:
                command.run_here(self._options, terminal)
            else:
                context.console.warn(_describe_site(context.session.config))
                command.run_on_site(self._options, context)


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


@contextmanager
def site_errors(console: Console, interrupt_message: str) -> Iterator[None]:
    """Turn an expected error into a `CommandError` that shows no secrets."""
    try:
        yield
    except UsageError as error:
        raise CommandError(console.redact(str(error)), returncode=EXIT_NOT_ATTEMPTED) from None
    except OperationAborted as error:
        raise CommandError(console.redact(str(error))) from None
    except BrokenPipeError:
        # A reader such as `head` has exited. Python would fail again when it flushes the rest.
        os.dup2(os.open(os.devnull, os.O_WRONLY), command_output().fileno())
        sys.exit(EXIT_FAILED)
    except OSError as error:
        raise CommandError(f"The command failed on your computer: {error}.") from None
    except KeyboardInterrupt:
        if interrupt_message:
            console.warn(f"Interrupted. {interrupt_message}")
        sys.exit(EXIT_INTERRUPTED)
