"""`manage.py raftctl`, the command-line tool for operating a cluster.

This module parses the arguments and runs one of the operations in `raftdjango.ops.subcommands`.

The exit status is 0 on success, 1 if the operation is rejected or fails, and 2 if the arguments are
invalid or the raftnode is unreachable. Error messages should tell the operator what to do next.
"""

from __future__ import annotations

import os
import sqlite3
from argparse import SUPPRESS, ArgumentTypeError
from contextlib import suppress
from typing import Any

from django.core.management.base import CommandError, CommandParser

from raftdjango.archive import ArchiveError
from raftdjango.client import retirement
from raftdjango.conf import ENGINE, main_alias, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.fileio.sqlite_temp import set_sqlite_temp_directory
from raftdjango.fileio.temporary import temporary_directory
from raftdjango.hosting.container.operating import ContainerServices, stopping_for
from raftdjango.hosting.container.restoring import RESTORE_LOCAL, RestoreLocal
from raftdjango.hosting.subcommands.systemd import Systemd
from raftdjango.management.isolation import isolation
from raftdjango.management.operator_command import CommandWithSubcommands
from raftdjango.management.relayed_terminal import RelayedTerminal
from raftdjango.management.removed import Removed, describe_replaced, reject_command
from raftdjango.management.terminal import Terminal
from raftdjango.messages.upgrades import REMOVAL_ADVICE
from raftdjango.ops import subcommands
from raftdjango.ops.arguments import JSON
from raftdjango.ops.errors import EXIT_FAILED, EXIT_NOT_ATTEMPTED, OperationAborted, UsageError
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.repeated_options import reject_repeated_options
from raftdjango.ops.subcommands.backups import FileOperation
from raftdjango.ops.subcommands.operation import Operation
from raftdjango.ops.subcommands.site_restore import INTERNAL_SUBCOMMANDS
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.wire import relay

DEFAULT_TIMEOUT_S = 3.0
TIMEOUT_MAX_S = 3600
SUBCOMMANDS: dict[str, type[Operation]] = {
    **subcommands.SUBCOMMANDS,
    Systemd.name: Systemd,
}
_OPERATIONS: dict[str, type[Operation]] = {
    **SUBCOMMANDS,
    **INTERNAL_SUBCOMMANDS,
    RESTORE_LOCAL: RestoreLocal,
    ContainerServices.name: ContainerServices,
}


class Command(CommandWithSubcommands):
    help = "Shows the state of the cluster, manages its members, and creates or restores backups."

    def add_arguments(self, parser: CommandParser) -> None:
        """Add a subparser for each operation."""
        subparsers = parser.add_subparsers(dest="verb", required=True, metavar="subcommand")
        for name, operation in _OPERATIONS.items():
            # argparse lists only the subcommands that have a help text.
            listing: dict[str, Any] = {"help": operation.help} if name in SUBCOMMANDS else {}
            common_parser = self._create_common_parser(operation)
            subparser = subparsers.add_parser(
                name, parents=[common_parser], description=operation.description, **listing
            )
            if issubclass(operation, FileOperation):
                reject_repeated_options(subparser)  # These options select the data to restore.
            for argument in operation.arguments:
                argument.add_to(subparser)
        message = describe_replaced("raftctl deploy", "raftdjango deploy")
        reject_command(subparsers.add_parser("deploy"), message)
        subparsers.choices[Systemd.name].add_argument(
            "--legacy",
            action=Removed,
            nargs=0,
            const=f"--legacy has been removed. {REMOVAL_ADVICE}",
            help=SUPPRESS,
        )

    def _create_common_parser(self, operation: type[Operation]) -> CommandParser:
        """Create a parent parser with the options that the subcommands share."""
        parser = CommandParser(add_help=False)
        JSON.add_to(parser)
        database = parser.add_argument(
            "--database",
            metavar="ALIAS",
            help=f"Replicated database to operate on. {operation.default_databases}",
        )
        parser.add_argument(
            "--timeout",
            type=_parse_timeout,
            default=DEFAULT_TIMEOUT_S,
            metavar="SECONDS",
            help=f"Number of seconds to wait for the raftnode. Defaults to {DEFAULT_TIMEOUT_S:g}.",
        )
        # The option is still parsed, so that the error can say why it is rejected.
        if not operation.accepts_database:
            database.help = SUPPRESS
        self.repeat_base_arguments(parser)
        return parser

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command, which must back up and restore even if its release is retired."""
        retirement.exempt_this_process()
        with suppress(OSError, sqlite3.Error):  # Most subcommands need no temporary files.
            set_sqlite_temp_directory(temporary_directory())
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the subcommand, with system checks only if it requires complete settings."""
        if not _OPERATIONS[options["verb"]].needs_settings:
            options["skip_checks"] = True
        return super().execute(*args, **options)

    def handle(self, *, verb: str, **options: Any) -> None:
        """Run the selected operation, and map its exceptions to exit statuses."""
        operation = _OPERATIONS[verb]
        # The variable is removed, because child processes have other readers.
        terminal_class = RelayedTerminal if os.environ.pop(relay.VARIABLE, None) else Terminal
        terminal = terminal_class(
            self, wants_json=options["json"], assume_yes=bool(options.get("yes"))
        )
        try:
            if options["database"] is not None and not operation.accepts_database:
                raise UsageError(f"{verb} covers all databases, so it does not accept --database.")
            alias = _resolve_alias(options["database"])
            subcommands.check_node_can_run(operation)
            if options.get("missing_rows") or options.get("updated_by"):
                _require_all_models()
            with stopping_for(verb, options, terminal):
                operation(alias, terminal, **options).run_in_terminal()
        except (UsageError, Unreachable) as error:
            raise CommandError(_format_error(error), returncode=EXIT_NOT_ATTEMPTED) from None
        except (OperationAborted, ArchiveError, ReplicationError) as error:
            raise CommandError(_format_error(error), returncode=EXIT_FAILED) from None
        except KeyboardInterrupt:
            message = f"Interrupted. {operation.interrupt_message}"
            raise CommandError(message, returncode=EXIT_FAILED) from None
        finally:
            terminal.end_progress()


def _require_all_models() -> None:
    """Raise `OperationAborted` if the models of any app could not be imported.

    Without those models, `--missing-rows` would overlook their relations.
    """
    if app_names := ", ".join(isolation.apps_without_models):
        raise OperationAborted(
            "Nothing was changed. --missing-rows requires all of the project's models, but "
            f"{app_names} could not be imported. Fix the error shown above and run the command "
            "again."
        )


def _format_error(error: Exception) -> str:
    """Return an error's message with its control characters escaped, except for newlines.

    The message may quote untrusted names and values, which the terminal must not interpret.
    """
    return "\n".join(map(escape_unprintable, str(error).split("\n")))


def _parse_timeout(text: str) -> float:
    """Parse and validate the value of `--timeout`."""
    seconds = float(text)
    if not 0 < seconds <= TIMEOUT_MAX_S:
        raise ArgumentTypeError(
            f"The timeout must be greater than 0 and at most {TIMEOUT_MAX_S} seconds, not {text}."
        )
    return seconds


def _resolve_alias(database: str | None) -> str:
    """Return the alias of the database to use. Raise `UsageError` if it is not replicated."""
    aliases = replicated_aliases()
    if not aliases:
        raise UsageError(
            f'No database is replicated. Set ENGINE to "{ENGINE}" for at least one database in '
            "DATABASES."
        )
    if database is None:
        return main_alias()
    if database not in aliases:
        raise UsageError(
            f"{database!r} is not a replicated database. Choose from: {', '.join(aliases)}."
        )
    return database
