"""`raftdjango load`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.cli.parser import local_path
from raftdjango.fileio.unix import IS_UNIX, UNIX_REQUIRED
from raftdjango.ops.arguments import EXCLUDE, YES, Argument
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

EXAMPLES = ["raftdjango load ~/mysite-backup"]
DESCRIPTION = (
    "Replaces the databases and the uploads on this computer with those of a backup. The copy has "
    "no queued tasks, and its periodic tasks are disabled. The command keeps your earlier "
    "databases, and never acts on a deployed site.\n\n"
    "Stop the development server first."
)
ARGUMENTS = [
    Argument(
        "directory",
        type=local_path,
        metavar="DIRECTORY",
        help="Directory that 'raftdjango backup' has created.",
    ),
    EXCLUDE,
    YES,
]
INTERRUPT_MESSAGE = "Run the command again to finish."


def run(context: Context, options: Namespace) -> None:
    """Load a backup into the development databases."""
    if not IS_UNIX:
        raise OperationAborted(f"This operating system is not supported. {UNIX_REQUIRED}")
    from raftdjango.conf import main_alias
    from raftdjango.ops.adoption.reset import check_is_development
    from raftdjango.ops.subcommands.loading import Load

    check_is_development()
    load = Load(
        main_alias(), context.terminal, file=str(options.directory), exclude=options.exclude
    )
    load.run_in_terminal()
