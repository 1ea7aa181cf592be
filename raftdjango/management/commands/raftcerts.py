"""`manage.py raftcerts`: print the cluster's CA, or create certificates to use instead."""

from __future__ import annotations

import json
from argparse import SUPPRESS
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from django.core.management.base import CommandError, CommandParser

from raftdjango.conf import get_settings
from raftdjango.formats.data_dir import layout, plain_peers
from raftdjango.formats.wire.authority import authority_certificates, node_key_pair
from raftdjango.formats.wire.certificate_names import read_certificates
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.validators import NAME_PATTERN, url_problem
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.ops.certificates import make_certificates
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import OWN_TOOLS

DEFAULT_DAYS = 5 * 365
DAYS_MAX = 100 * 365


class Command(OperatorCommand):
    help = (
        "Creates a certificate authority in a directory, along with a key and a certificate for "
        "each node in NODES. Run the command again to renew the certificates or to add a node. "
        "Existing keys are never replaced. You don't usually need these files, because the nodes "
        "derive their certificates from SECRET."
    )
    # The system checks would fail on a CA_FILE that this command has not created yet.
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "folder",
            nargs="?",
            metavar="DIRECTORY",
            type=Path,
            help="The directory in which the keys and certificates are stored.",
        )
        parser.add_argument(
            "nodes",
            nargs="*",
            metavar="id",
            help="The nodes to create certificates for. Specify a replica as id=URL. Defaults to "
            "all nodes in NODES.",
        )
        parser.add_argument(
            "--days",
            type=int,
            default=DEFAULT_DAYS,
            help="The validity period of the node certificates, in days. Defaults to %(default)d.",
        )
        parser.add_argument(
            "--authority",
            action="store_true",
            help="Create nothing, but print the certificate of the authority that the nodes derive "
            "from SECRET, for clients such as Prometheus.",
        )
        parser.add_argument("--mixed-versions", action="store_true", help=SUPPRESS)

    def handle(self, *, folder: Path | None, nodes: list[str], days: int, **options: Any) -> None:
        """Do what the arguments select."""
        if options["mixed_versions"]:
            self.stdout.write(json.dumps(_readmit_and_describe()))
        elif options["authority"] == (folder is not None):
            raise CommandError("Specify either a directory or --authority.")
        elif folder is None:
            self.stdout.write(_derived_authorities())
        else:
            self._create(folder, nodes, days)

    def _create(self, folder: Path, nodes: list[str], days: int) -> None:
        """Write the keys and certificates, and explain how to install them."""
        if not 0 < days <= DAYS_MAX:
            raise CommandError(f"--days must be between 1 and {DAYS_MAX}.")
        try:
            for path, description in make_certificates(folder, _hosts_by_node(nodes), days):
                self.stdout.write(f"{path}: {description}")
        except (OperationAborted, OSError) as error:
            raise CommandError(str(error)) from None
        self.stdout.write(
            "On each machine, set CA_FILE to ca.crt, and set CERT_FILE and KEY_FILE to that "
            "machine's .crt and .key files. The nodes do not need ca.key. Store that file "
            "securely, because you will need it to renew certificates and to add nodes."
        )


def _derived_authorities() -> str:
    if not (secrets := get_settings().secrets):
        raise CommandError(
            "RAFTDJANGO['SECRET'] is not set. Run this command with the settings and the "
            "environment variables of the raftnodes."
        )
    return authority_certificates(secrets)


def _readmit_and_describe() -> dict[str, str]:
    """Do a machine's part of `hosting/deploy/mixed_versions.py`, and return its `NodeFiles`."""
    settings = get_settings()
    if settings.data_dir.is_dir():
        plain_peers.readmit(settings.data_dir)
    paths = {
        name: str(Path(path).absolute()) if (path := getattr(settings, name)) else ""
        for name in ("ca_file", "cert_file", "key_file")
    }
    return {
        "readmission_file": str(settings.data_dir / layout.PLAIN_PEERS),
        **paths,
        "installed_authorities": "".join(read_certificates(paths["ca_file"])),
        "installed_certificate": "".join(read_certificates(paths["cert_file"])),
        "authorities": authority_certificates(settings.secrets),
        **node_key_pair(settings.secret, urlsplit(settings.url).hostname or "")._asdict(),
    }


def _hosts_by_node(arguments: list[str]) -> dict[str, str]:
    """Return the hostname of each node in `arguments`, or of all nodes if none is given.

    The command does not have to run on one of the nodes.
    """
    nodes = LenientSettings().nodes
    hosts = {}
    for argument in arguments or nodes:
        if arguments and "=" in argument:
            name, host = _parse_replica(argument)
            hosts[name] = host
        else:
            _validate_node(argument, nodes)
            hosts[argument] = urlsplit(nodes[argument]).hostname
    return hosts


def _parse_replica(argument: str) -> tuple[str, str]:
    """Return the node id and the hostname from an argument of the form id=URL."""
    name, _, url = argument.partition("=")
    if url_problem(url) or not NAME_PATTERN.fullmatch(name):
        raise CommandError(
            f"{argument!r} is not a valid replica. Use the form id=URL, for example "
            "r1=https://10.0.0.9:7001."
        )
    return name, urlsplit(url).hostname or ""


def _validate_node(name: str, nodes: dict[Any, Any]) -> None:
    if name not in nodes:
        raise CommandError(f"Unknown node. Add {name!r} to RAFTDJANGO['NODES'] with its URL first.")
    if url_problem(nodes[name]) or not NAME_PATTERN.fullmatch(str(name)):
        raise CommandError(
            f"RAFTDJANGO['NODES'][{name!r}] is invalid. For details, run: "
            f"{OWN_TOOLS.command('manage', 'check')}"
        )
