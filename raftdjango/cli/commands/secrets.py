"""`raftdjango secrets`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.cli.parser import local_path
from raftdjango.hosting.subcommands.arguments import NODE
from raftdjango.ops.arguments import Argument

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

EXAMPLES = ["raftdjango secrets", "raftdjango secrets ~/vault/mysite.env"]
DESCRIPTION = (
    "Saves the site's secrets and other variables in a private file. You need this file to rebuild "
    "the site if you lose all machines. Run the command again after you change a variable. The "
    "earlier values are then kept in a separate file."
)
ARGUMENTS = [
    Argument(
        "file",
        nargs="?",
        type=local_path,
        metavar="FILE",
        help="File to create or update. Defaults to a file under ~/.local/share/raftdjango.",
    ),
    NODE,
]


def run(context: Context, options: Namespace) -> None:
    from raftdjango.hosting.raftsite.downloads import fetch_secrets

    fetch_secrets(context.session, options.file)
