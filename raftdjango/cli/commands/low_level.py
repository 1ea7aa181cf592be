"""The commands that pass their arguments to the `raftctl` subcommand of the same name."""

from __future__ import annotations

import sys
from argparse import SUPPRESS, HelpFormatter
from typing import TYPE_CHECKING, cast

from raftdjango.cli.parser import Help, local_path
from raftdjango.hosting.subcommands.arguments import NODE
from raftdjango.messages.advice import FOR_ONE_MACHINE
from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.catalog import Command
    from raftdjango.cli.context import Context

EXAMPLE_ARGUMENTS = {
    "add": ["n4 https://10.0.0.4:7001"],
    "admit-plain": [""],
    "adopt": ["--local", "--local old.sqlite3"],
    "alerts": ["--test"],
    "autobackup": ["--force", "--test"],
    "clone": ["--site staging --node n1"],
    "promote": ["n4"],
    "recover": ["--node n2 --dry-run", "--node n2"],
    "reject": ["", "--database files"],
    "remove": ["n4"],
    "replace": ["n2"],
    "resync": ["n2"],
    "set-aside": ["--node n2 --all"],
    "transfer": ["n2 --all"],
    "vacuum": ["--node n2 --all"],
    "verify": ["--all"],
}
ARGUMENTS = [NODE]
INTERRUPT_MESSAGE = "The command may still be running on the machine."
WITH_FILE = {"adopt", "clone"}


def check(options: Namespace) -> None:
    """Apply `--yes` and `--json` to this computer's terminal too."""
    name, *words = options.raftctl_arguments
    if name in FOR_ONE_MACHINE:
        options.yes = "--yes" in words
        options.json = "--json" in words


def raftctl_parser(name: str) -> ArgumentParser:
    """Return the parser of a subcommand. This process can no longer load a project afterward."""
    import django
    from django.apps import apps
    from django.conf import settings

    if not apps.ready:
        settings.configure(INSTALLED_APPS=["raftdjango"])
        django.setup()
    from raftdjango.management.commands import raftctl

    parser = raftctl.Command().create_parser("manage.py", "raftctl")
    (subparsers,) = (action.choices for action in parser._actions if action.dest == "verb")
    return cast("dict[str, ArgumentParser]", subparsers)[name]


def describe(command: Command) -> Help:
    """Return the help of one command, which includes the help of its subcommand."""
    name = command.name
    examples = [f"raftdjango {name} {words}".strip() for words in EXAMPLE_ARGUMENTS[name]]
    target = "the machine that --node selects" if name in FOR_ONE_MACHINE else "one machine"
    location = f"The command runs 'raftctl {name}' on {target}, or on this machine with --local."
    if name in FOR_ONE_MACHINE:
        location += (
            " On a deployed site and in a container, it asks before it stops the machine's "
            "services, and starts them again if that is safe."
        )
    if name == "adopt":
        location += " With a file, it stops nothing."
    try:
        parser = raftctl_parser(name)
    except ImportError:  # Windows cannot import raftctl.
        advice = "For its arguments, run: raftdjango help ref/raftctl"
        return Help(examples, f"{command.summary}\n\n{location} {advice}")
    # Only --help and Django's standard options have this default.
    actions = [action for action in parser._actions if action.default != SUPPRESS]
    formatter = HelpFormatter(name)
    formatter.start_section("arguments")
    formatter.add_arguments(sorted(actions, key=lambda action: bool(action.option_strings)))
    formatter.end_section()
    paragraphs = filter(None, [command.summary, parser.description, location])
    return Help(examples, "\n\n".join(paragraphs), formatter.format_help().rstrip())


def local_arguments(options: Namespace) -> list[str]:
    name, *words = options.raftctl_arguments
    if name in WITH_FILE:
        words = _make_file_absolute(name, words)
    return ["raftctl", name, *words]


def _make_file_absolute(name: str, words: list[str]) -> list[str]:
    """Resolve the argument FILE, because `raftctl` runs in the directory of manage.py."""
    from django.core.management.base import CommandError

    try:
        options = raftctl_parser(name).parse_args(words)
    except CommandError:
        return words  # raftctl reports the error.
    if options.file is None or options.storage:
        return words
    # The value of an option may be an equal string, but it is a different object.
    return [str(local_path(word)) if word is options.file else word for word in words]


def run(context: Context, options: Namespace) -> None:
    from raftdjango.hosting.raftsite.manage import run_on
    from raftdjango.hosting.raftsite.repairing import Repair

    session = context.session
    name = options.raftctl_arguments[0]
    if name in FOR_ONE_MACHINE:
        if len(session.nodes) > 1:
            raise UsageError(
                f"{name} acts on the files of one machine. Select it with --node, from: "
                f"{', '.join(session.nodes)}."
            )
        # The machine must pass its question on, so that this computer learns when files change.
        words = [word for word in options.raftctl_arguments if word != "--yes"]
        parsed = _parse(words)
        if name != "adopt" or parsed.file is None:  # Another file is adopted by a running cluster.
            Repair(session, words, parsed).run(context.terminal)
            return
    arguments = ["raftctl", *options.raftctl_arguments]
    if status := run_on(session, session.choose(session.machines()), arguments):
        sys.exit(status)


def _parse(words: list[str]) -> Namespace:
    """Reject invalid arguments before any service is stopped."""
    from django.core.management.base import CommandError

    name, *arguments = words
    try:
        return raftctl_parser(name).parse_args(arguments)
    except CommandError as error:
        message = str(error).removeprefix("Error: ")
        raise UsageError(
            f"raftdjango {name}: {message}\nFor examples, run: raftdjango {name} --help"
        ) from None
