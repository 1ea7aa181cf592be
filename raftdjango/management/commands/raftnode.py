"""`manage.py raftnode`: runs this machine's node until a signal stops it."""

from __future__ import annotations

import logging
from argparse import ArgumentTypeError
from typing import Any, TextIO, cast

from django.core.checks import Tags
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser

from raftdjango.conf import database_path, get_settings, group_of, replicated_aliases
from raftdjango.fileio.unix import IS_UNIX, UNIX_REQUIRED
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.node.errors import StartupError

LOG_LEVELS = {0: logging.WARNING, 1: logging.INFO, 2: logging.DEBUG, 3: logging.DEBUG}


class Command(OperatorCommand):
    help = (
        "Runs this machine's node: it keeps the log, talks to the other nodes, and applies what is "
        "committed to the local database. SIGTERM or Ctrl-C stops it in good order, twice at once."
    )
    # raftdjango's checks with other tags may query the database, and so need the node that is only
    # about to start.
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
        parser.add_argument(
            "--follow",
            action="append",
            type=_url,
            metavar="URL",
            help="be a replica, and no member: take the data from the node at this address, or "
            "from another while that fails; may be given several times",
        )
        parser.add_argument(
            "--url",
            type=_url,
            help="with --follow: where other replicas reach this one (default: its own IP address "
            "over http, with port 7001 or that of LISTEN)",
        )

    def handle(
        self,
        *,
        database: list[str] | None = None,
        join: bool = False,
        observer: bool = False,
        follow: list[str] | None = None,
        url: str | None = None,
        **options: Any,
    ) -> None:
        """Run the node. If it cannot start or fails, raise `CommandError` with the reason."""
        if not IS_UNIX:
            raise CommandError(f"This system is not supported. {UNIX_REQUIRED}")
        if observer and not join:
            raise CommandError("--observer works only together with --join.", returncode=2)
        if follow and join:
            raise CommandError("A replica is no member: give --follow or --join.", returncode=2)
        if url and not follow:
            raise CommandError("--url works only together with --follow.", returncode=2)
        # Imported late: Windows cannot import these, and only a running node needs the server.
        from raftdjango.node.interpreter import log_to, run_node
        from raftdjango.node.member import RaftNode
        from raftdjango.node.replica.node import ReplicaNode
        from raftdjango.wire.peer_pb2 import Join

        log_to(cast("TextIO", self.stdout), LOG_LEVELS[options["verbosity"]])
        aliases = _aliases(database)
        try:
            settings = get_settings()
            databases = {group_of(alias): database_path(alias) for alias in aliases}

            def make_node() -> RaftNode | ReplicaNode:
                if follow:
                    return ReplicaNode(settings, databases, follow=follow, url=url or "")
                joining = Join(url=settings.url, observer=observer) if join else None
                return RaftNode(settings, databases, join=joining)

            ready = f"raftnode {settings.node_id} ready"
            failure = run_node(make_node, on_ready=lambda: self._write_line(ready))
        except (StartupError, ImproperlyConfigured) as refusal:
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


def _url(text: str) -> str:
    """Parse the value of `--follow` or `--url`."""
    from raftdjango.checks.validators import url_problem  # The checks need Django to be set up.

    if problem := url_problem(text):
        raise ArgumentTypeError(f"{text}: {problem} Use the form http://10.0.0.1:7001.")
    return text.rstrip("/")
