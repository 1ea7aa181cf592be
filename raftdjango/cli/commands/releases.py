"""`raftdjango releases`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.subcommands.arguments import NODE

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

EXAMPLES = ["raftdjango releases"]
DESCRIPTION = "Lists the releases that the machines have retained, starting with the latest."
ARGUMENTS = [NODE]


def run(context: Context, options: Namespace) -> None:
    from raftdjango.hosting.raftsite.status import show_releases

    show_releases(context.session)
