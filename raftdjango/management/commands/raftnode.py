"""`manage.py raftnode`: runs this machine's node until a signal stops it."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import sys
import time
from typing import TYPE_CHECKING, Any, TextIO, cast

from django.core.checks import Tags
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser

from raftdjango.conf import database_path, get_settings, group_of, replicated_aliases
from raftdjango.node.errors import StartRefused
from raftdjango.systems import IS_UNIX, NEEDS_UNIX

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.conf import Settings

LOG_LEVELS = {0: logging.WARNING, 1: logging.INFO, 2: logging.DEBUG, 3: logging.DEBUG}
LOG_FORMAT = "%(asctime)s.%(msecs)03dZ %(levelname)-7s %(message)s"
LOG_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"
SWITCH_INTERVAL_S = 0.000_5
"""The longest time that a thread waits for the GIL while another thread computes.

The event loop releases the GIL at every system call, many times per write. Measured on three busy
nodes against Python's default of 5 ms, this takes a third off one client's latency and costs no
throughput.
"""


class _UtcFormatter(logging.Formatter):
    """Formats times in UTC, so that the logs of nodes in different time zones can be compared."""

    converter = staticmethod(time.gmtime)


class Command(BaseCommand):
    help = (
        "Runs this machine's node: it keeps the log, talks to the other nodes, and applies what is "
        "committed to the local database. SIGTERM or Ctrl-C stops it in good order, twice at once."
    )
    # raftdjango's own checks have these tags. Other checks import the project's URLs and views,
    # which may query the database and so need the node that is only about to start.
    requires_system_checks = (Tags.compatibility, Tags.models, Tags.security)

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--database",
            action="append",
            metavar="ALIAS",
            help="serve only this replicated database; may be given several times (default: all)",
        )

        parser.add_argument(
            "--join",
            action="store_true",
            help="ask the nodes in NODES to let this machine into their cluster; one that is a "
            "member simply starts",
        )
        parser.add_argument(
            "--observer",
            action="store_true",
            help="with --join: have the data here, and no vote",
        )

    def handle(
        self,
        *,
        database: list[str] | None = None,
        join: bool = False,
        observer: bool = False,
        **options: Any,
    ) -> None:
        """Run the node. If it cannot start or fails, raise `CommandError` with the reason."""
        if not IS_UNIX:
            raise CommandError(f"This system is not supported: {NEEDS_UNIX}.")
        if observer and not join:
            raise CommandError("--observer works only together with --join.", returncode=2)
        self._log_to_stdout(options["verbosity"])
        aliases = _aliases(database)
        try:
            settings = get_settings()
            databases = {group_of(alias): database_path(alias) for alias in aliases}
            failure = _run(settings, databases, self._write_line, join=join, observer=observer)
        except (StartRefused, ImproperlyConfigured) as refusal:
            raise CommandError(str(refusal)) from refusal
        if failure:
            raise CommandError(failure)

    def _write_line(self, line: str) -> None:
        self.stdout.write(line)
        self.stdout.flush()

    def _log_to_stdout(self, verbosity: int) -> None:
        """Log to standard output, unless the project's `LOGGING` gives the logger a handler."""
        logger = logging.getLogger("raftdjango")
        if logger.handlers:
            return
        handler = logging.StreamHandler(cast("TextIO", self.stdout))
        handler.setFormatter(_UtcFormatter(LOG_FORMAT, LOG_TIME_FORMAT))
        logger.addHandler(handler)
        logger.setLevel(LOG_LEVELS[verbosity])
        logger.propagate = False


def _aliases(requested: list[str] | None) -> list[str]:
    known = replicated_aliases()
    if not known:
        raise CommandError(
            "No database is replicated. Set ENGINE of one in DATABASES to "
            "'raftdjango.backends.sqlite3'."
        )
    for alias in requested or ():
        if alias not in known:
            raise CommandError(
                f"{alias!r} is no replicated database; replicated are: {', '.join(known)}."
            )
    return requested or known


def _run(
    settings: Settings,
    databases: dict[str, Path],
    write_line: Callable[[str], None],
    *,
    join: bool,
    observer: bool,
) -> str:
    """Run a node on a new event loop, and return why it failed, or an empty string."""
    # Imported late, because only a running node needs the server.
    from raftdjango.node.process import RaftNode
    from raftdjango.node.resources import keep_temporary_files_in, raise_open_files_limit
    from raftdjango.wire.peer_pb2 import Join

    joining = Join(url=settings.url, observer=observer) if join else None

    async def serve() -> str:
        loop = asyncio.get_running_loop()
        node = RaftNode(settings, databases, join=joining)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, node.request_stop)
        await node.start(on_locked=lambda: keep_temporary_files_in(settings.data_dir))
        _tune_interpreter()
        await node.run(on_ready=lambda: write_line(f"raftnode {settings.node_id} ready"))
        return node.failure

    raise_open_files_limit()
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        return runner.run(serve())


def _tune_interpreter() -> None:
    """Keep other threads and the garbage collector from delaying the event loop.

    A full collection stops every thread, and so the heartbeats. A large entry consists of hundreds
    of thousands of objects, which would trigger one. Collections can be rare here: reference
    counting frees nearly everything, and the objects made at start are frozen.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 50, 100)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:  # Fall back to asyncio's own loop.
        return None
    return uvloop.new_event_loop
