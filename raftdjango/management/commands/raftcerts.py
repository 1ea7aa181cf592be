"""`manage.py raftcerts`: makes or renews the certificates with which the nodes speak TLS."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from django.core.management.base import CommandError, CommandParser

from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.validators import NAME_PATTERN, url_problem
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.ops.errors import OperationAborted

DAYS = 5 * 365
DAYS_MAX = 100 * 365


class Command(OperatorCommand):
    help = (
        "Makes a certificate authority in a folder, and a key and a certificate for each node in "
        "NODES. Run it again to renew the certificates or to add a node; it never replaces a key."
    )
    # The checks would refuse a CA_FILE that this command has yet to make.
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the folder, the nodes and `--days`."""
        parser.add_argument(
            "folder", metavar="directory", type=Path, help="where the files are kept"
        )
        parser.add_argument(
            "nodes",
            nargs="*",
            metavar="id",
            help="only these nodes of NODES, or a replica as id=URL",
        )
        parser.add_argument(
            "--days",
            type=int,
            default=DAYS,
            help="how long the nodes' certificates are valid (default: %(default)d)",
        )

    def handle(self, *, folder: Path, nodes: list[str], days: int, **options: Any) -> None:
        """Write the files, and say where they belong."""
        try:
            from raftdjango.ops.certificates import make_certificates
        except ImportError as error:
            raise CommandError(
                f"This command needs the package cryptography ({error}). Install it with the "
                "extra raftdjango[tls], or with: pip install cryptography"
            ) from None
        if not 0 < days <= DAYS_MAX:
            raise CommandError(f"--days must be between 1 and {DAYS_MAX}.")
        try:
            for path, what in make_certificates(folder, _hosts(nodes), days):
                self.stdout.write(f"{path}: {what}")
        except (OperationAborted, OSError) as error:
            raise CommandError(str(error)) from None
        self.stdout.write(
            "Give each machine ca.crt as its CA_FILE, and its own .crt and .key as CERT_FILE and "
            "KEY_FILE. No node needs ca.key: keep it safe, to renew certificates and to add nodes."
        )


def _hosts(names: list[str]) -> dict[str, str]:
    """Return the host of each named node, or of all. This machine need not be one of them."""
    nodes = LenientSettings().nodes
    hosts = {}
    for name in names or nodes:
        if names and "=" in name:
            replica, _, url = name.partition("=")
            if url_problem(url) or not NAME_PATTERN.fullmatch(replica):
                raise CommandError(f"Write a replica as r1=https://10.0.0.9:7001, not as {name}.")
            hosts[replica] = urlsplit(url).hostname or ""
            continue
        if name not in nodes:
            raise CommandError(f"Add {name!r} to RAFTDJANGO['NODES'] first, with its URL.")
        if url_problem(nodes[name]) or not NAME_PATTERN.fullmatch(str(name)):
            raise CommandError(f"RAFTDJANGO['NODES'][{name!r}] is invalid: see manage.py check.")
        hosts[name] = urlsplit(nodes[name]).hostname
    return hosts
