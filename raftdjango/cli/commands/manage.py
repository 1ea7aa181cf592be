"""`raftdjango manage`."""

from __future__ import annotations

import sys
from argparse import REMAINDER
from typing import TYPE_CHECKING

from raftdjango.cli.arguments import Argument
from raftdjango.cli.command import Command
from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

TARGET_OPTIONS = {"--site", "--settings", "--node"}


class Manage(Command):
    name = "manage"
    examples = (
        "raftdjango manage createsuperuser",
        "raftdjango manage --site staging dbshell",
        "raftdjango manage dumpdata shop > shop.json",
        "raftdjango manage --detach clearsessions",
    )
    description = (
        "Runs a management command on one of the site's machines, and exits with its status. "
        "Prompts and pipes work. Put the options below before the name of the management command."
    )
    arguments = (
        Argument(
            "--detach",
            action="store_true",
            help="Start the command without input, and return at once. It continues if you hang "
            "up, and its output and exit status go to the logs.",
        ),
        Argument("command", nargs=REMAINDER, help="The command and its arguments."),
    )
    wraps_command = True
    interrupt_message = "The command may still be running on the machine."

    @classmethod
    def check(cls, options: Namespace) -> None:
        """Reject a line such as `manage flush --site staging`, which would reach production."""
        if not _wrapped_words(options):
            raise UsageError("Specify the management command to run, such as createsuperuser.")
        if options.command[0] == "--":
            return
        for word in options.command:
            if (name := word.partition("=")[0]) in TARGET_OPTIONS:
                raise UsageError(
                    f"Nothing was run. To select where the command runs, put {name} before "
                    f"{options.command[0]!r}. If {name} is the command's own option, put -- there."
                )

    @classmethod
    def prepare_local(cls, options: Namespace) -> list[str]:
        if options.detach:
            raise UsageError(
                "Nothing was run, because --detach works only over SSH, on servers that raftdjango "
                "has deployed. Here, omit --detach, and start the command in the background with "
                "its output in a file, for example with 'nohup' or 'docker exec --detach'."
            )
        return _wrapped_words(options)

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        from raftdjango.hosting.over_ssh import relay

        session = context.session
        machine = session.choose(session.machines())
        if options.detach:
            relay.start_detached(session, machine, _wrapped_words(options))
        elif status := relay.run_attached(session, machine, _wrapped_words(options)):
            sys.exit(status)


def _wrapped_words(options: Namespace) -> list[str]:
    words: list[str] = options.command
    return words[1:] if words[:1] == ["--"] else words
