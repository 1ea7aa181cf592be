"""Parse a command line, and format a command's help.

A few options say where a command runs and how Django starts. They are taken out of the command
line first, because most commands can only be imported once those options have selected the
settings. The remaining words belong to the command, and a machine receives them as they are.
"""

from __future__ import annotations

import difflib
import shutil
import textwrap
from argparse import REMAINDER, SUPPRESS, ArgumentParser
from typing import TYPE_CHECKING, NoReturn

from raftdjango.cli.catalog import Runs
from raftdjango.ops.errors import UsageError
from raftdjango.utils.advice import REMOVAL_ADVICE

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.catalog import Entry

WIDTH_MAX = 100
REMOVED_OPTIONS = frozenset({"--keep-lock", "--no-keep-lock", "--legacy"})


class _Parser(ArgumentParser):
    """A parser that accepts no abbreviations, and whose errors are `UsageError`."""

    def __init__(self, entry: Entry, *, add_help: bool) -> None:
        prog = f"raftdjango {entry.name}"
        super().__init__(prog=prog, usage=SUPPRESS, allow_abbrev=False, add_help=add_help)
        self.entry = entry

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{self.prog}: {message}\nFor examples, run: {self.prog} --help")


def _add_target_arguments(parser: ArgumentParser, entry: Entry, *, accepts_node: bool) -> None:
    """Add the options that say where a command runs, and the standard options of Django."""
    if entry.runs is Runs.ALONE:
        return
    group = parser.add_argument_group("where the command runs")
    if entry.uses_ssh:
        group.add_argument(
            "--site",
            help="Act on another site than production. Pass a name such as staging, or a settings "
            "module.",
        )
        group.add_argument(
            "--trust-new-hosts",
            action="store_true",
            help="Accept an unknown SSH host key without asking.",
        )
    if entry.uses_ssh and accepts_node:
        group.add_argument("--node", dest="machine", metavar="NODE", help="Use only this machine.")
    if entry.works_locally:
        group.add_argument(
            "--local",
            action="store_true",
            help="Act on this machine's own node instead of using SSH. This is the default in a "
            "container, and in a project without a production site.",
        )
    settings_help = SUPPRESS if entry.uses_ssh else "Use other settings than manage.py does."
    group.add_argument("--settings", metavar="MODULE", help=settings_help)
    group.add_argument("--pythonpath", help=SUPPRESS)
    for name in ("--traceback", "--skip-checks", "--no-color", "--force-color"):
        group.add_argument(name, action="store_true", help=SUPPRESS)
    parser.set_defaults(site=None, machine=None, local=False)


def split_target(
    entry: Entry, words: list[str], *, accepts_node: bool = True, wraps_command: bool = False
) -> tuple[Namespace, list[str]]:
    """Return the options that say where a command runs, and the command's own words."""
    parser = _Parser(entry, add_help=False)
    _add_target_arguments(parser, entry, accepts_node=accepts_node)
    if wraps_command:
        parser.add_argument("wrapped", nargs=REMAINDER)
    target, own_words = parser.parse_known_args(words)
    return target, [*own_words, *vars(target).pop("wrapped", [])]


class Parser(_Parser):
    """The parser of one command, whose help starts with examples."""

    def __init__(self, entry: Entry) -> None:
        super().__init__(entry, add_help=True)
        self.command = entry.load()
        self.command.add_arguments(self)
        if entry.runs is not Runs.ALONE:
            self.add_argument(
                "-v", "--verbosity", type=int, choices=range(4), default=1, help=SUPPRESS
            )
        _add_target_arguments(self, entry, accepts_node=self.command.accepts_node)

    def parse(self, words: list[str]) -> Namespace:
        """Return the validated options."""
        command = self.command
        target, words = split_target(
            self.entry,
            words,
            accepts_node=command.accepts_node,
            wraps_command=command.wraps_command,
        )
        options, unknown = self.parse_known_args(words, target)
        if unknown and unknown[0] in REMOVED_OPTIONS:
            self.error(f"{unknown[0]} has been removed. {REMOVAL_ADVICE}")
        elif unknown:
            self.error(f"unexpected argument {unknown[0]!r}.{self._suggest(unknown[0])}")
        options.words = words
        options.is_raftctl = False
        command.check(options)
        return options

    def _suggest(self, word: str) -> str:
        names = [name for action in self._actions for name in action.option_strings]
        matches = difflib.get_close_matches(word.partition("=")[0], names, n=1, cutoff=0.7)
        return f" Did you mean {matches[0]}?" if matches else ""

    def format_help(self) -> str:
        width = max(min(shutil.get_terminal_size().columns - 2, WIDTH_MAX), 1)
        examples = "\n  ".join(["examples:", *self.command.examples])
        description = self.command.description or self.entry.summary
        paragraphs = [
            textwrap.fill(text, width, break_on_hyphens=False) for text in description.split("\n\n")
        ]
        return "\n\n".join([examples, *paragraphs, super().format_help()])
