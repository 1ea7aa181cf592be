"""`raftdjango secrets`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.cli.arguments import Argument
from raftdjango.cli.command import Command, local_path
from raftdjango.hosting.over_ssh.saved_secrets import save_secrets

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context


class Secrets(Command):
    name = "secrets"
    examples = ("raftdjango secrets", "raftdjango secrets ~/vault/mysite.env")
    description = (
        "Saves the site's secrets and other variables in a private file. You need this file to "
        "rebuild the site if you lose all machines. Run the command again after you change a "
        "variable. The earlier values are then kept in a separate file."
    )
    arguments = (
        Argument(
            "file",
            nargs="?",
            type=local_path,
            metavar="FILE",
            help="File to create or update. Defaults to a file under ~/.local/share/raftdjango.",
        ),
    )

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        session = context.session
        installed = session.ask_all(lambda machine: session.variables[machine.node])
        save_secrets(session.config, session.console, installed, options.file)
