"""`manage.py raftctl COMMAND`, which is the same as `raftdjango COMMAND --local`.

The console script, the developer's computer and the installed units all reach a node through this
command. `cli/catalog.py` lists the commands.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError, CommandParser

from raftdjango.backends.node_client import retirement
from raftdjango.cli.catalog import COMMANDS, INTERNAL, explain_unknown, format_overview
from raftdjango.cli.command import Origin
from raftdjango.cli.local import check_no_site
from raftdjango.cli.parser import Parser
from raftdjango.cli.relayed_terminal import RelayedTerminal
from raftdjango.cli.removed import describe_replaced
from raftdjango.cli.terminal import Terminal
from raftdjango.conf import get_settings
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.wire import relay
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.ops.errors import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_NOT_ATTEMPTED,
    OperationAborted,
    UsageError,
)
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.utils.files.sqlite_temp import set_sqlite_temp_directory
from raftdjango.utils.files.temporary import temporary_directory
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Sequence

    from raftdjango.cli import command as cli
    from raftdjango.cli.catalog import Entry


class _DjangoOptions(CommandParser):
    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        options, words = self.parse_known_args(args, namespace)
        options.args = words
        return options


class Command(OperatorCommand):
    help = "Runs a raftdjango command on this machine's node. To list them, run: raftctl --help"

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        """Create a parser that takes Django's standard options, and leaves all other words."""
        standard = super().create_parser(prog_name, subcommand, add_help=False, **kwargs)
        return _DjangoOptions(
            prog=standard.prog,
            description=self.help,
            parents=[standard],
            add_help=False,
            allow_abbrev=False,
            called_from_command_line=standard.called_from_command_line,
        )

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command, which must back up and restore even if its release is retired."""
        retirement.exempt_this_process()
        with suppress(OSError, sqlite3.Error):  # Most commands need no temporary files.
            set_sqlite_temp_directory(temporary_directory())
        super().run_from_argv(argv)

    def execute(self, *words: str, **django_options: Any) -> Any:
        """Parse the command line, and run the system checks only if the command needs them."""
        try:
            return self._execute(words, django_options)
        finally:
            Origin.directory = None

    def _execute(self, words: Sequence[str], django_options: dict[str, Any]) -> Any:
        if words and words[0] in {"--help", "-h"}:
            words = ["help"]
        # The variables are removed, because child processes have other readers and directories.
        directory = os.environ.pop(Origin.VARIABLE, None)
        Origin.directory = Path(directory) if directory else None
        is_relayed = bool(os.environ.pop(relay.VARIABLE, None))
        try:
            command, options = parse(words)
        except UsageError as error:
            raise CommandError(_format_error(error), returncode=EXIT_NOT_ATTEMPTED) from None
        options.is_raftctl = not (directory or is_relayed)
        vars(options).update({name: django_options[name] for name in ("verbosity", "pythonpath")})
        if not command.needs_settings:
            django_options["skip_checks"] = True
        terminal_class = RelayedTerminal if is_relayed else Terminal
        return super().execute(command, options, terminal_class, **django_options)

    def handle(
        self,
        command: type[cli.Command],
        options: Namespace,
        terminal_class: type[Terminal],
        **django_options: Any,
    ) -> None:
        """Run the command, and map its exceptions to exit statuses."""
        values = vars(options)
        terminal = terminal_class(
            self, wants_json=bool(values.get("json")), assume_yes=bool(values.get("yes"))
        )
        try:
            command.run_here(options, terminal)
        except (UsageError, Unreachable) as error:
            raise CommandError(_format_error(error), returncode=EXIT_NOT_ATTEMPTED) from None
        except (OperationAborted, ArchiveError, ReplicationError) as error:
            raise CommandError(_format_error(error), returncode=EXIT_FAILED) from None
        except KeyboardInterrupt:
            message = f"Interrupted. {command.interrupt_message}".strip()
            raise CommandError(message, returncode=EXIT_INTERRUPTED) from None
        finally:
            terminal.end_progress()


def parse(words: Sequence[str]) -> tuple[type[cli.Command], Namespace]:
    """Return the command that the first word names, and its options."""
    if not words:
        raise UsageError(format_overview())
    name, *arguments = words
    entry = _find_entry(name)
    if not (IS_UNIX or entry.is_light):  # Windows cannot even import the other commands.
        raise UsageError(UNIX_REQUIRED)
    parser = Parser(entry)
    options = parser.parse(arguments)
    if parser.entry.uses_ssh:
        check_no_site(options)
        if options.machine and options.machine != get_settings().node_id:
            raise UsageError(
                f"This machine is not {options.machine}, and --node cannot reach another machine "
                f"from here. Run the command on {options.machine} instead."
            )
    return parser.command, options


def _find_entry(name: str) -> Entry:
    entry = COMMANDS.get(name) or INTERNAL.get(name)
    if entry is None:
        raise UsageError(explain_unknown(name))
    if name == "deploy":
        raise UsageError(describe_replaced("raftctl deploy", "raftdjango deploy"))
    if name == "manage":
        raise UsageError("Run the management command itself, without 'raftctl manage'.")
    if not entry.works_locally and name != "help":
        raise UsageError(f"{name} does not run on a node. Use the raftdjango command instead.")
    return entry


def _format_error(error: Exception) -> str:
    """Return an error's message with its control characters escaped, except for newlines.

    The message may quote untrusted names and values, which the terminal must not interpret.
    """
    return "\n".join(map(escape_unprintable, str(error).split("\n")))
