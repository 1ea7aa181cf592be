"""Select the command, and load only as much as it needs."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango import __version__
from raftdjango.cli.catalog import COMMANDS, Runs, explain_unknown, format_overview
from raftdjango.cli.command import Origin
from raftdjango.cli.parser import Parser, split_target
from raftdjango.ops.errors import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_NOT_ATTEMPTED,
    OperationAborted,
    UsageError,
)
from raftdjango.utils.files.unix import IS_UNIX

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.catalog import Entry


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


def _run(entry: Entry, words: list[str]) -> None:
    if entry.is_light:
        options = Parser(entry).parse(words)
    elif "-h" in words or "--help" in words:
        _show_help(entry)
        return
    elif not IS_UNIX:
        raise OperationAborted("This command requires Linux or macOS. On Windows, use WSL.")
    else:
        options, _ = split_target(entry, words)
    if entry.runs is Runs.ALONE:
        entry.load().run_alone(options)
    else:
        _run_in_project(entry, words, options)


def _run_in_project(entry: Entry, words: list[str], target: Namespace) -> None:
    from raftdjango.cli import local, sites

    try:
        manage_py = sites.find_manage_py(Path.cwd())
        is_local = local.is_selected(entry, target, manage_py)
        module = None if is_local else sites.select_module(entry, target, manage_py)
    except UsageError:
        if not entry.is_light:  # A mistake in the command line comes first.
            _set_up_without_project()
            Parser(entry).parse(words)
        raise
    if is_local:
        local.run(entry, words, manage_py, target)
    from raftdjango.cli.project import load_for

    Origin.directory = Path.cwd()
    load_for(entry, target, words, manage_py, module)
    from raftdjango.cli.context import Invocation

    Invocation(entry, Parser(entry).parse(words)).run_from_argv(["raftdjango", entry.name])


def _show_help(entry: Entry) -> None:
    """Show the help of a command that is not light."""
    if not IS_UNIX:  # Windows cannot import the command, so the manual stands in for its help.
        _run(COMMANDS["help"], [f"ref/cli/{entry.name}"])
        return
    from django.apps import apps

    if sys.version_info >= (3, 15) and not apps.ready:
        # The help uses hardly any of a command's imports, which take ten times as long as the rest.
        sys.set_lazy_imports("all")
    else:
        _set_up_without_project()
    Parser(entry).print_help()


def _set_up_without_project() -> None:
    """Make every command importable. No project can be loaded afterward."""
    import django
    from django.apps import apps
    from django.conf import settings

    if not apps.ready:
        settings.configure(INSTALLED_APPS=["raftdjango"])
        django.setup()


def _run_unlisted(name: str) -> None:
    from raftdjango.conf import OPERATOR_COMMANDS

    if name == "raftsite":
        from raftdjango.cli.removed import describe_replaced

        raise UsageError(describe_replaced("raftdjango raftsite COMMAND", "raftdjango COMMAND"))
    if name.startswith("-"):
        raise UsageError(
            f"Put the command first, and {name} after it. To list the commands, run "
            "'raftdjango --help'."
        )
    if sys.argv[1] not in OPERATOR_COMMANDS:
        raise UsageError(explain_unknown(name))
    from raftdjango.cli.operator_commands import run_operator_command
    from raftdjango.cli.project import import_from_working_directory

    import_from_working_directory()
    run_operator_command()
