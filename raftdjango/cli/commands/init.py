"""`raftdjango init`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from raftdjango.init import command

if TYPE_CHECKING:
    from argparse import Namespace


EXAMPLES = ["raftdjango init", "raftdjango init --dry-run", "raftdjango init --production"]
DESCRIPTION = (
    "Sets up the Django project in the current directory to use raftdjango. It asks a few "
    "questions, and shows its plan before it changes anything."
)
add_arguments = command.add_arguments


def run(options: Namespace) -> None:
    if status := command.run(options):
        sys.exit(status)
