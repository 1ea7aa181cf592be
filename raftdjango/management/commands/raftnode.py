"""`manage.py raftnode`: runs this machine's node until a signal stops it."""

from __future__ import annotations

import logging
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
        from raftdjango.node.interpreter import log_to  # Windows cannot import it.

        log_to(cast("TextIO", self.stdout), LOG_LEVELS[options["verbosity"]])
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
    from raftdjango.node.interpreter import run_node
    from raftdjango.node.process import RaftNode
    from raftdjango.wire.peer_pb2 import Join

    joining = Join(url=settings.url, observer=observer) if join else None
    return run_node(
        lambda: RaftNode(settings, databases, join=joining),
        on_ready=lambda: write_line(f"raftnode {settings.node_id} ready"),
    )
