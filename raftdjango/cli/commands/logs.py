"""`raftdjango logs`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.subcommands.arguments import LOGS_ARGUMENTS

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

EXAMPLES = [
    "raftdjango logs",
    "raftdjango logs --follow",
    'raftdjango logs --service web --since "10 minutes ago"',
]
DESCRIPTION = "Shows the logs of all machines, merged by time."
ARGUMENTS = LOGS_ARGUMENTS


def run(context: Context, options: Namespace) -> None:
    from raftdjango.hosting.raftsite.logs import show_logs

    show_logs(
        context.session,
        services=options.service,
        since=options.since,
        lines=options.lines,
        follow=options.follow,
    )
