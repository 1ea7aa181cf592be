"""`raftdjango init`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from raftdjango.cli.command import Command
from raftdjango.init import command

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace


class Init(Command):
    name = "init"
    examples = ("raftdjango init", "raftdjango init --dry-run", "raftdjango init --production")
    description = (
        "Sets up the Django project in the current directory to use raftdjango. It asks a few "
        "questions, and shows its plan before it changes anything."
    )

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        command.add_arguments(parser)

    @classmethod
    def run_alone(cls, options: Namespace) -> None:
        if status := command.run(options):
            sys.exit(status)
