"""`manage.py raftctl`: the operator's command line for a cluster.

This module parses the arguments and runs one of the operations of `raftdjango.ops.subcommands`.

The exit code is 0 for success, 1 for a refusal or failure, and 2 for wrong usage or a raftnode that
does not answer. Every refusal names the next command to try.
"""

from __future__ import annotations

from argparse import SUPPRESS, ArgumentTypeError
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS

from raftdjango.archive import ArchiveError
from raftdjango.conf import ENGINE, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.management.isolation import isolation
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.management.terminal import Terminal
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.subcommands import OPERATIONS, SUBCOMMANDS, refuse_on_replica
from raftdjango.ops.text.escaping import escape_unprintable

REFUSED = 1
NOT_TRIED = 2
TIMEOUT_MAX_S = 3600


class Command(OperatorCommand):
    help = "Shows the state of the cluster, changes its members, and makes or restores backups."

    _base_arguments: list[tuple[tuple[str, ...], dict[str, Any]]]

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        """Create the parser, and collect Django's options so that they may follow the verb."""
        skip_checks = {"action": "store_true", "help": "Skip system checks."}
        self._base_arguments = [(("--skip-checks",), skip_checks)]
        return super().create_parser(prog_name, subcommand, **kwargs)

    def add_base_argument(self, parser: CommandParser, *args: str, **kwargs: Any) -> None:
        """Add one of Django's own options, and remember it for the parsers of the verbs."""
        super().add_base_argument(parser, *args, **kwargs)
        if "--version" not in args:
            self._base_arguments.append((args, kwargs))

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the verbs, each with the options that all verbs share."""
        common = CommandParser(add_help=False)
        common.add_argument("--json", action="store_true", help="print JSON, for programs")
        common.add_argument(
            "--database",
            metavar="ALIAS",
            help="which replicated database (default: the first; all for a change of members)",
        )
        common.add_argument(
            "--timeout",
            type=_seconds,
            default=3.0,
            metavar="SECONDS",
            help="how long to wait for the raftnode (default: %(default)g)",
        )
        for names, options in self._base_arguments:
            # SUPPRESS keeps a default from overwriting a value that was given before the verb.
            common.add_argument(*names, **{**options, "default": SUPPRESS})
        verbs = parser.add_subparsers(dest="verb", required=True, metavar="verb")
        for each in OPERATIONS:
            own = verbs.add_parser(
                each.verb, parents=[common], help=each.help, description=each.description
            )
            for argument in each.arguments:
                argument.add_to(own)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Skip the checks for an operation that runs before the settings are complete."""
        if not SUBCOMMANDS[options["verb"]].needs_settings:
            options["skip_checks"] = True
        return super().execute(*args, **options)

    def handle(self, *, verb: str, **options: Any) -> None:
        """Run the verb's operation, and turn its errors into exit codes."""
        operation = SUBCOMMANDS[verb]
        terminal = Terminal(self, wants_json=options["json"], has_agreed=bool(options.get("yes")))
        try:
            alias = _chosen_alias(options["database"])
            refuse_on_replica(operation)
            if options.get("missing_rows"):
                _require_all_models()
            operation(alias, terminal, **options).run_in_terminal()
        except (UsageError, Unreachable) as error:
            raise CommandError(_message(error), returncode=NOT_TRIED) from None
        except (OperationAborted, ArchiveError, ReplicationError) as error:
            raise CommandError(_message(error), returncode=REFUSED) from None
        except KeyboardInterrupt:
            message = f"Interrupted. {operation.after_interrupt}"
            raise CommandError(message, returncode=REFUSED) from None
        finally:
            terminal.end_progress()


def _require_all_models() -> None:
    """Reject `--missing-rows` if models are missing, since it would overlook their relations."""
    if names := ", ".join(isolation.apps_without_models):
        raise OperationAborted(
            f"Nothing was changed. --missing-rows needs all models of the project, but {names} "
            "could not be imported. Fix the error that is shown above, and run the command again."
        )


def _message(error: Exception) -> str:
    """Return an error's text, which may quote names and values, so that a terminal only shows it."""
    return "\n".join(map(escape_unprintable, str(error).split("\n")))


def _seconds(text: str) -> float:
    """Parse the value of `--timeout`."""
    seconds = float(text)
    if not 0 < seconds <= TIMEOUT_MAX_S:
        raise ArgumentTypeError(f"{text} is not between 0 and {TIMEOUT_MAX_S} seconds")
    return seconds


def _chosen_alias(database: str | None) -> str:
    """Return the alias of `--database`, or the default one. Refuse it if it is not replicated."""
    aliases = replicated_aliases()
    if not aliases:
        raise UsageError(
            f'No database is replicated: set the ENGINE of one in DATABASES to "{ENGINE}".'
        )
    if database is None:
        return DEFAULT_DB_ALIAS if DEFAULT_DB_ALIAS in aliases else aliases[0]
    if database not in aliases:
        raise UsageError(
            f"{database!r} is not a replicated database. Choose from: {', '.join(aliases)}"
        )
    return database
