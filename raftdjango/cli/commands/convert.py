"""`raftdjango convert`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.cli import project
from raftdjango.init.manage_py import run_until_command
from raftdjango.ops.conversion import command
from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from argparse import Namespace


EXAMPLES = ["raftdjango convert site.sqlite3", "raftdjango convert site.sqlite3 --dry-run"]
DESCRIPTION = "Copies a database, such as PostgreSQL or MySQL, into a new SQLite file."
add_arguments = command.add_arguments


def run(options: Namespace) -> None:
    if options.settings or os.environ.get("DJANGO_SETTINGS_MODULE"):
        project.import_from_working_directory()
    else:
        _use_manage_py(options)
    command.run(options)


def _use_manage_py(options: Namespace) -> None:
    try:
        manage_py = project.find_manage_py(Path.cwd())
    except UsageError:
        return  # The command asks for --settings.
    options.file = options.file.absolute()
    project.enter(manage_py, ["check"])
    run_until_command(manage_py)
