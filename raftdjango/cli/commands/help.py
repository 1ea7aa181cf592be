"""`raftdjango help`. The dispatcher answers `help COMMAND` itself."""

import os
import sys
from argparse import Namespace

from raftdjango.cli.catalog import format_overview
from raftdjango.manual.topics import Manual, UnknownTopic
from raftdjango.ops.arguments import TOPICS
from raftdjango.ops.errors import UsageError

EXAMPLES = [
    "raftdjango help no_majority",
    "raftdjango help guides/backups",
    "raftdjango help deploy",
]
DESCRIPTION = "Explains a command or a problem from the status, or shows a page of the manual."
ARGUMENTS = [TOPICS]


def run(options: Namespace) -> None:
    """Print the topics, or list all topics and commands."""
    try:
        text = Manual().show(options.topics)
    except UnknownTopic as error:
        raise UsageError(str(error)) from None
    if not options.topics:
        # The commands come last, so that they stay on the screen.
        text = f"{text}\n\n{format_overview()}"
    encoding = sys.stdout.encoding or "utf-8"
    try:
        sys.stdout.write(f"{text}\n".encode(encoding, "replace").decode(encoding))
        sys.stdout.flush()
    except BrokenPipeError:
        # A pager has exited. Python would fail again when it flushes the rest.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
