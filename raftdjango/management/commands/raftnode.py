"""`manage.py raftnode`: run this machine's raftnode until it is stopped by a signal."""

from __future__ import annotations

import json
import logging
import sys
import time
from argparse import SUPPRESS, ArgumentTypeError
from pathlib import Path
from typing import Any, TextIO, cast

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser

from raftdjango.conf import database_path, get_settings, group_of, raw_settings, replicated_aliases
from raftdjango.formats.data_dir.errors import RESET_ADVICE
from raftdjango.formats.data_dir.lock import DataDirLock
from raftdjango.management.isolation import isolation
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.node.errors import StartupError
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED

LOG_LEVELS = {0: logging.WARNING, 1: logging.INFO, 2: logging.DEBUG, 3: logging.DEBUG}


class Command(OperatorCommand):
    help = (
        "Runs this machine's raftnode, which stores the log, communicates with the other nodes and "
        "applies committed entries to the local database. Send SIGTERM or press Ctrl-C once to "
        "shut down gracefully, or twice to exit immediately."
    )
    stops_at_check_errors = True

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--database",
            action="append",
            metavar="ALIAS",
            help="Serves only this replicated database. Can be used multiple times. Defaults to "
            "all replicated databases.",
        )
        parser.add_argument(
            "--join",
            action="store_true",
            help="Joins the existing cluster formed by the nodes in NODES. If this machine is "
            "already a member, it starts normally.",
        )
        parser.add_argument(
            "--observer",
            action="store_true",
            help="Joins as an observer, which stores the data but does not vote. Requires --join.",
        )
        parser.add_argument(
            "--follow",
            action="append",
            type=_parse_url,
            metavar="URL",
            help="Runs as a replica instead of a member. The replica receives data from the node "
            "at this URL, or from another node while the URL is unreachable. Can be used "
            "multiple times.",
        )
        parser.add_argument(
            "--url",
            type=_parse_url,
            help="The URL at which other replicas can reach this replica. Requires --follow. "
            "Defaults to an HTTP URL with this machine's IP address and the port from LISTEN, or "
            "port 7001.",
        )
        # These are not commands of their own, because apps may look for "raftnode" in `sys.argv`.
        parser.add_argument("--fingerprint", type=Path, help=SUPPRESS)
        parser.add_argument("--check-login", action="store_true", help=SUPPRESS)
        # `raftdjango run` loads a raftnode in advance while another container has the volume.
        parser.add_argument("--wait-for", type=Path, help=SUPPRESS)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the raftnode, or only check a login for it, or print its fingerprint."""
        if options.get("check_login"):
            from raftdjango.consistency import local
            from raftdjango.node.link.http.login_process import check_login

            with local():  # An operator must be able to see why the cluster has no majority.
                sys.exit(check_login().value)
        if root := options.get("fingerprint"):
            from raftdjango.hosting.fingerprint.inputs import compute

            fingerprint = compute(root.resolve(), type(self))
            if names := ", ".join(isolation.apps_without_models):
                fingerprint["restart_reason"] = f"The models of {names} could not be loaded."
            return self._write_line(f"\n{json.dumps(fingerprint)}")
        return super().execute(*args, **options)

    def handle(
        self,
        *,
        database: list[str] | None = None,
        join: bool = False,
        observer: bool = False,
        follow: list[str] | None = None,
        url: str | None = None,
        wait_for: Path | None = None,
        **options: Any,
    ) -> None:
        """Run the raftnode. Raise `CommandError` if it cannot start or exits with an error."""
        if not IS_UNIX:
            raise CommandError(f"This operating system is not supported. {UNIX_REQUIRED}")
        _validate_options(join=join, observer=observer, follow=follow, url=url)
        # Imported here because these modules are unavailable on Windows and load the HTTP server.
        from raftdjango.formats.wire.peer_pb2 import Join
        from raftdjango.node.interpreter import configure_logging, run_node
        from raftdjango.node.link.http.login_process import find_command
        from raftdjango.node.link.http.staff_logins import StaffLogins
        from raftdjango.node.member import RaftNode
        from raftdjango.node.replica.node import ReplicaNode

        configure_logging(cast("TextIO", self.stdout), LOG_LEVELS[options["verbosity"]])
        aliases = _aliases_to_serve(database)
        _wait_until_exists(wait_for)
        try:
            settings = get_settings()
            databases = {group_of(alias): database_path(alias) for alias in aliases}

            def make_node() -> RaftNode | ReplicaNode:
                node: RaftNode | ReplicaNode
                if follow:
                    node = ReplicaNode(settings, databases, follow=follow, url=url or "")
                else:
                    join_request = Join(url=settings.url, observer=observer) if join else None
                    node = RaftNode(settings, databases, join=join_request)
                node.http.staff_logins = StaffLogins(find_command(options.get("settings")))
                return node

            ready_line = f"raftnode {settings.node_id} ready"
            failure = run_node(make_node, on_ready=lambda: self._write_line(ready_line))
        except StartupError as error:
            raise CommandError(_explain(error)) from error
        except ImproperlyConfigured as error:
            raise CommandError(str(error)) from error
        if failure:
            raise CommandError(failure)

    def _write_line(self, line: str) -> None:
        self.stdout.write(line)
        self.stdout.flush()


def _validate_options(
    *, join: bool, observer: bool, follow: list[str] | None, url: str | None
) -> None:
    if observer and not join:
        raise CommandError("The --observer option requires --join.", returncode=2)
    if follow and join:
        raise CommandError(
            "The --follow and --join options cannot be used together, because a replica is not a "
            "member of the cluster.",
            returncode=2,
        )
    if url and not follow:
        raise CommandError("The --url option requires --follow.", returncode=2)


def _wait_until_exists(path: Path | None) -> None:
    while path and not path.exists():
        time.sleep(0.05)


def _aliases_to_serve(requested: list[str] | None) -> list[str]:
    replicated = replicated_aliases()
    if not replicated:
        raise CommandError(
            "No database is replicated. Set the ENGINE of at least one database in DATABASES to "
            "'raftdjango.backends.sqlite3'."
        )
    for alias in requested or ():
        if alias not in replicated:
            raise CommandError(
                f"{alias!r} is not a replicated database. Choose from: {', '.join(replicated)}."
            )
    return requested or replicated


def _parse_url(text: str) -> str:
    """Parse the value of `--follow` or `--url`."""
    # Imported here because the checks package requires Django to be set up.
    from raftdjango.integration.checks.validators import url_problem

    if problem := url_problem(text):
        raise ArgumentTypeError(
            f"{text!r} is not a valid URL. {problem} Use the form http://10.0.0.1:7001."
        )
    return text.rstrip("/")


def _explain(error: StartupError) -> str:
    """Return the error's message, and add `raftdjango reset` as a remedy if it would work."""
    from raftdjango.node.sole_member import check_databases, check_logs

    if error.replaced_database is None or raw_settings().get("NODES"):
        return str(error)
    databases = {group_of(alias): database_path(alias) for alias in replicated_aliases()}
    lock = DataDirLock(get_settings().data_dir)
    try:
        lock.acquire()
        check_databases(get_settings(), databases)
        check_logs(get_settings(), databases)
    except StartupError:
        return str(error)
    finally:
        lock.release(str(error))
    return f"{error}\n{RESET_ADVICE}"
