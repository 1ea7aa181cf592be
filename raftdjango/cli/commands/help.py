"""`raftdjango help`. The dispatcher answers `help COMMAND` itself."""

from __future__ import annotations

import json
import os
import sys
from typing import TYPE_CHECKING

from raftdjango.cli.arguments import JSON, Argument
from raftdjango.cli.catalog import COMMANDS, format_overview
from raftdjango.cli.command import Command
from raftdjango.cli.parser import Parser
from raftdjango.ops.errors import UsageError
from raftdjango.utils.manual.topics import Manual, UnknownTopic

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.ops.dialog import Dialog


class Help(Command):
    name = "help"
    examples = (
        "raftdjango help no_majority",
        "raftdjango help guides/backups",
        "raftdjango help deploy",
    )
    description = "Explains a command or a problem from the status, or shows a page of the manual."
    arguments = (
        Argument(
            "topics",
            nargs="*",
            metavar="TOPIC",
            help="A problem's code, a page, or PAGE/SECTION. Omit it to list the topics.",
        ),
        JSON,
    )
    needs_settings = False

    @classmethod
    def run_alone(cls, options: Namespace) -> None:
        text = _find_text(options.topics)
        write_output(json.dumps({"text": text}) if options.json else text)

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        match options.topics:
            case [name] if name in COMMANDS:
                text = Parser(COMMANDS[name]).format_help().rstrip()
            case topics:
                text = _find_text(topics)
        dialog.say(text)
        dialog.report({"text": text})


def _find_text(topics: list[str]) -> str:
    """Return the text of the topics, or a list of all topics and commands."""
    try:
        text = Manual().show(topics)
    except UnknownTopic as error:
        raise UsageError(str(error)) from None
    # The commands come last, so that they stay on the screen.
    return text if topics else f"{text}\n\n{format_overview()}"


def write_output(text: str) -> None:
    """Print a part of the manual, whatever the terminal's encoding is."""
    encoding = sys.stdout.encoding or "utf-8"
    try:
        sys.stdout.write(f"{text}\n".encode(encoding, "replace").decode(encoding))
        sys.stdout.flush()
    except BrokenPipeError:
        # A pager has exited. Python would fail again when it flushes the rest.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
