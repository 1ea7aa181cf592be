"""`raftdjango status`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from raftdjango.ops.arguments import JSON
from raftdjango.ops.errors import EXIT_FAILED

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

EXAMPLES = ["raftdjango status", "raftdjango status --json"]
DESCRIPTION = (
    "Shows whether the site is healthy, each problem with its next step, and each machine's "
    "release. The exit status is 0 only if the site is healthy."
)
ARGUMENTS = [JSON]


def local_arguments(options: Namespace) -> list[str]:
    return [
        "raftctl",
        "status",
        "--check",
        "--strict",
        "--skip-checks",
        *(["--summary", "--json"] if options.json else []),
    ]


def run(context: Context, options: Namespace) -> None:
    from raftdjango.hosting.raftsite.status import show_status

    if not show_status(context.session, context.terminal):
        sys.exit(EXIT_FAILED)
