"""Parse the arguments of one command, and format its help."""

from __future__ import annotations

import difflib
import shutil
import textwrap
from argparse import SUPPRESS, ArgumentParser
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from raftdjango.cli.catalog import LOW_LEVEL, Needs
from raftdjango.messages.upgrades import REMOVAL_ADVICE
from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.catalog import Command

WIDTH_MAX = 100
REMOVED_OPTIONS = frozenset({"--keep-lock", "--no-keep-lock"})


class Help(NamedTuple):
    """The parts of a command's help that come before its own options."""

    examples: list[str]
    description: str
    arguments: str = ""


def local_path(text: str) -> Path:
    """Make a path absolute, because commands run in the directory of manage.py."""
    return Path(text).expanduser().absolute()


class Parser(ArgumentParser):
    """A parser whose help starts with examples, and whose errors are `UsageError`."""

    def __init__(self, command: Command) -> None:
        super().__init__(prog=f"raftdjango {command.name}", usage=SUPPRESS, allow_abbrev=False)
        self._command = command
        self._module = command.module
        for argument in getattr(self._module, "ARGUMENTS", ()):
            argument.add_to(self)
        if add_arguments := getattr(self._module, "add_arguments", None):
            add_arguments(self)
        if command.needs is Needs.SITE:
            self.add_argument(
                "--site",
                help="Act on another site than production. Pass a name such as staging, or a "
                "settings module.",
            )
            self.add_argument("--settings", dest="site", help=SUPPRESS)  # For Django's habit.
            self.add_argument(
                "--trust-new-hosts",
                action="store_true",
                help="Accept an unknown SSH host key without asking.",
            )
        elif command.needs is Needs.DEVELOPMENT:
            self.add_argument(
                "--settings", metavar="MODULE", help="Use other settings than manage.py does."
            )
        if command.works_locally:
            self.add_argument(
                "--local",
                action="store_true",
                help="Act on this machine's own node instead of using SSH. In a container, the "
                "variable RAFTDJANGO_LOCAL makes this the default.",
            )
        if command.needs is not Needs.NOTHING:
            # The errors that have a traceback name this option.
            self.add_argument("--traceback", action="store_true", help=SUPPRESS)

    def parse(self, words: list[str]) -> Namespace:
        """Return the validated options."""
        options, unknown = self.parse_known_args(words)
        if self._command in LOW_LEVEL:
            options.raftctl_arguments = [self._command.name, *unknown]
        elif unknown and unknown[0] in REMOVED_OPTIONS:
            self.error(f"{unknown[0]} has been removed. {REMOVAL_ADVICE}")
        elif unknown:
            self.error(f"unexpected argument {unknown[0]!r}.{self._suggest(unknown[0])}")
        if check := getattr(self._module, "check", None):
            check(options)
        return options

    def _suggest(self, word: str) -> str:
        names = [name for action in self._actions for name in action.option_strings]
        matches = difflib.get_close_matches(word.partition("=")[0], names, n=1, cutoff=0.7)
        return f" Did you mean {matches[0]}?" if matches else ""

    def describe(self) -> Help:
        """Return the command's examples and description."""
        if self._command in LOW_LEVEL:
            return Help(*self._module.describe(self._command))
        return Help(self._module.EXAMPLES, self._module.DESCRIPTION)

    def format_help(self) -> str:
        width = max(min(shutil.get_terminal_size().columns - 2, WIDTH_MAX), 1)
        lines, description, arguments = self.describe()
        examples = "\n  ".join(["examples:", *lines])
        paragraphs = [
            textwrap.fill(text, width, break_on_hyphens=False) for text in description.split("\n\n")
        ]
        return "\n\n".join(filter(None, [examples, *paragraphs, arguments, super().format_help()]))

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{self.prog}: {message}\nFor examples, run: {self.prog} --help")
