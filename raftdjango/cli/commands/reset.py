"""`raftdjango reset`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.fileio.unix import IS_UNIX, UNIX_REQUIRED
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

EXAMPLES = ["raftdjango reset"]
DESCRIPTION = (
    "Run this command after you have deleted or replaced a database file on this computer. It "
    "sets the database's Raft log aside and continues from the file, or with an empty database if "
    "there is no file. It deletes no data, and never acts on a deployed site.\n\n"
    "Stop the development server first. To replace the file, delete or move it before you copy "
    "in the new file."
)
INTERRUPT_MESSAGE = "Run the command again to finish."


def run(context: Context, options: Namespace) -> None:
    """Reset the databases that no longer match their logs."""
    if not IS_UNIX:
        raise OperationAborted(f"This operating system is not supported. {UNIX_REQUIRED}")
    from raftdjango.ops.adoption.reset import reset

    reset(context.terminal)
