"""Select the command, and load only as much as it needs."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango import __version__
from raftdjango.cli.catalog import COMMANDS, Needs, explain_unknown, format_overview
from raftdjango.cli.parser import Parser
from raftdjango.ops.errors import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_NOT_ATTEMPTED,
    OperationAborted,
    UsageError,
)

if TYPE_CHECKING:
    from raftdjango.cli.catalog import Command


def main() -> None:
    """Run the command line in `sys.argv`."""
    try:
        _dispatch(sys.argv[1:])
    except (UsageError, OperationAborted) as error:
        sys.stderr.write(f"{error}\n")
        sys.exit(EXIT_NOT_ATTEMPTED if isinstance(error, UsageError) else EXIT_FAILED)
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)


def _dispatch(words: list[str]) -> None:
    match _put_command_first(words):
        case []:
            raise UsageError(format_overview())
        case ["help" | "--help" | "-h", name] if name in COMMANDS:
            _run(COMMANDS[name], ["--help"])
        case ["--help" | "-h", *_]:
            sys.stdout.write(f"{format_overview()}\n")
        case ["--version"]:
            sys.stdout.write(f"raftdjango {__version__}\n")
        case [name, *arguments] if name in COMMANDS:
            _run(COMMANDS[name], arguments)
        case [name, *_]:
            _run_unlisted(name)


def _put_command_first(words: list[str]) -> list[str]:
    """Allow `--site` before the command, so that a shell alias can select the site."""
    match words:
        case ["--site", site, name, *rest]:
            return [name, "--site", site, *rest]
        case [option, name, *rest] if option.startswith("--site="):
            return [name, option, *rest]
    return words


def _run(command: Command, words: list[str]) -> None:
    options = Parser(command).parse(words)
    if command.needs is Needs.NOTHING:
        command.module.run(options)
        return
    from raftdjango.cli import local
    from raftdjango.cli.project import load_for

    if local.is_selected(command, options):
        local.run(command, options)
    directory = Path.cwd()
    load_for(command, options, words)
    from raftdjango.cli.context import run_in_project

    run_in_project(command, options, directory)


def _run_unlisted(name: str) -> None:
    from raftdjango.conf import OPERATOR_COMMANDS

    if name == "raftsite":
        from raftdjango.management.removed import describe_replaced

        raise UsageError(describe_replaced("raftdjango raftsite COMMAND", "raftdjango COMMAND"))
    if sys.argv[1] not in OPERATOR_COMMANDS:
        raise UsageError(explain_unknown(name))
    from raftdjango.cli.operator_commands import run_operator_command
    from raftdjango.cli.project import import_from_working_directory

    import_from_working_directory()
    run_operator_command()
