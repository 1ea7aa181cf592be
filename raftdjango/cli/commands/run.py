"""`raftdjango run`."""

from __future__ import annotations

import json
import os
import sys
import threading
from argparse import SUPPRESS
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftdjango.cli.arguments import Argument
from raftdjango.cli.command import Command
from raftdjango.hosting.container import inquiry
from raftdjango.ops.errors import UsageError
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterator

EXIT_TIMEOUT_S = 2.0


class Run(Command):
    name = "run"
    examples = ("raftdjango run",)
    description = (
        "Runs the whole site in a container, as the image's only command: the raftnode, the web "
        "server, the workers, the jobs, the backups and the alerts. It migrates when it starts, "
        "and restores the site if all volumes have been lost.\n\n"
        "Environment variables configure it. To list them, run: "
        "raftdjango help ref/settings/in-a-container"
    )
    arguments = (
        Argument(inquiry.OPTION, dest="inquiry", type=json.loads, help=SUPPRESS),
        Argument(inquiry.CLAIM_OPTION, dest="claim", action="store_true", help=SUPPRESS),
        Argument(inquiry.STOPPED_OPTION, dest="stopped", type=json.loads, help=SUPPRESS),
        Argument(inquiry.MARKER_OPTION, dest="marker", help=SUPPRESS),
    )

    @classmethod
    def run_alone(cls, options: Namespace) -> None:
        _run(options)


def _run(options: Namespace) -> None:
    if not IS_UNIX:
        raise UsageError(f"This operating system is not supported. {UNIX_REQUIRED}")
    # This must precede the imports, because messages choose their commands when they are loaded.
    os.environ["RAFTDJANGO_LOCAL"] = "1"
    from django.db import connections

    from raftdjango.backends.node_client.node_down import wait_silently
    from raftdjango.cli.project import load_in_container
    from raftdjango.hosting.container.process_one import continue_in_child

    wait_silently()  # The raftnode starts at the same time as these processes.
    if options.inquiry:
        with _exiting_after_error():
            # Some projects skip the queries in their `ready()` methods if the command is `migrate`.
            load_in_container(["migrate"])
            from raftdjango.hosting.container import starting

            starting.answer(inquiry.Inquiry(**options.inquiry))
    elif options.claim:
        load_in_container(["raftctl", "restore"])
        from raftdjango.backends.node_client import kept_connections
        from raftdjango.hosting.container.keeper import Keeper
        from raftdjango.hosting.container.machine import Machine

        kept_connections.start_keeping()
        Keeper(Machine()).run()
    elif options.marker:
        load_in_container(["raftctl", "restore"])
        from raftdjango.hosting.container.bucket import keep_marker
        from raftdjango.hosting.container.machine import Machine

        connections.close_all()  # An app may have opened a database that is being repaired.
        keep_marker(Machine(), options.marker)
    elif not options.stopped or _wait_while_stopped(**options.stopped):
        continue_in_child()
        load_in_container(["raftctl", "alerts"])
        from raftdjango.hosting.container import container

        container.run(is_resuming=bool(options.stopped))
    # The project's apps may have started threads, which would keep the process alive.
    sys.stdout.flush()
    os._exit(0)


@contextmanager
def _exiting_after_error() -> Iterator[None]:
    """Let Python report an exception, but don't let it wait for the threads of the project's apps.

    The supervisor waits for this process without a time limit, and SIGTERM raises `SystemExit`.
    """
    try:
        yield
    except BaseException:
        timer = threading.Timer(EXIT_TIMEOUT_S, os._exit, [1])
        timer.daemon = True
        timer.start()
        raise


def _wait_while_stopped(directory: str, stop: list[Any]) -> bool:
    from raftdjango.hosting.container.control import Control, Stop

    return Control(Path(directory)).wait(Stop(*stop))
