"""The options of a deploy, which other commands share. This module needs no settings."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from typing import Any

from raftdjango.cli.arguments import Argument
from raftdjango.hosting.deploy.request import DeployRequest


def deploy_arguments(*names: str) -> list[Argument]:
    """Return the options of a deploy that have these names."""
    by_name = {argument.name: argument for argument in DEPLOY_ARGUMENTS}
    return [by_name[name] for name in names]


def add_migration_arguments(parser: ArgumentParser) -> None:
    """Add the section of the options that decide about migrations."""
    group = parser.add_argument_group("migrations")
    names = ["--drop-data", "--reverse-migrations", "--keep-migrations", "--rolling"]
    for argument in deploy_arguments(*names):
        argument.add_to(group)


def add_repair_arguments(parser: ArgumentParser, *other_names: str) -> None:
    """Add the section of the options that a deploy rarely needs."""
    group = parser.add_argument_group("repairs and maintenance")
    names = ["--skip", "--keep-raftnodes", "--allow-downtime", "--leave-behind", *other_names]
    for argument in deploy_arguments(*names):
        argument.add_to(group)


def make_request(options: Namespace, **fields: Any) -> DeployRequest:
    """Return a request with the options that all deploys and rollbacks have, and with `fields`."""
    return DeployRequest(
        copied_variables=options.copied,
        removed_variables=options.removed,
        skipped_nodes=options.skipped,
        left_behind=options.left_behind,
        dry_run=options.dry_run,
        keep_raftnodes=options.keep_raftnodes,
        allow_downtime=options.allow_downtime,
        trust_new_hosts=options.trust_new_hosts,
        drop_data=options.drop_data,
        rolling=options.rolling,
        reverse_migrations=options.reverse_migrations,
        keep_migrations=options.keep_migrations,
        **fields,
    )


DEPLOY_INTERRUPTED = (
    "Each machine finishes the step that it has begun. To complete the deploy, run the same "
    "command again."
)
DEPLOY_ARGUMENTS = (
    Argument(
        "--dry-run",
        action="store_true",
        help="Check the machines and show what would change, but change nothing.",
    ),
    Argument(
        "--env",
        action="append",
        default=[],
        dest="copied",
        metavar="NAME",
        help="Copy an environment variable from this computer to the machines. Later deploys "
        "keep it. Can be used multiple times.",
    ),
    Argument(
        "--env-file",
        metavar="FILE",
        help="Copy the variables in a .env file, or in a file of saved secrets, to the machines. "
        "Later deploys keep them.",
    ),
    Argument(
        "--unset-env",
        action="append",
        default=[],
        dest="removed",
        metavar="NAME",
        help="Remove an environment variable from the machines. Can be used multiple times.",
    ),
    Argument(
        "--skip",
        action="append",
        default=[],
        dest="skipped",
        metavar="NODE",
        help="Leave out a machine, for example because it is down. Can be used multiple times.",
    ),
    Argument(
        "--machines-only",
        action="store_true",
        help="Keep the code that the site runs, and take only the list of machines from the "
        "checkout.",
    ),
    Argument(
        "--machines-and-code",
        action="store_true",
        help="Change the machines and install the checkout on all of them, without asking. --yes "
        "does not allow that.",
    ),
    Argument(
        "--raftnodes-only",
        action="store_true",
        help="Stop after starting the raftnodes, so that you can adopt or restore a database "
        "before the site starts.",
    ),
    Argument(
        "--keep-raftnodes",
        action="store_true",
        help="Leave the raftnodes running if the deploy cannot tell whether the release affects "
        "them. A known change still restarts them.",
    ),
    Argument(
        "--allow-downtime",
        action="store_true",
        help="Restart a machine even if the others cannot take over meanwhile.",
    ),
    Argument(
        "--leave-behind",
        action="append",
        default=[],
        dest="left_behind",
        metavar="LOCATION",
        help="Deploy although the site will no longer use the data at this location. Can be "
        "used multiple times.",
    ),
    Argument(
        "--same-site",
        action="store_true",
        help="Use the locations of the archive and the backups although they have another "
        "cluster's files, because this site replaces that cluster.",
    ),
    Argument(
        "--drop-data",
        action="store_true",
        help="Apply migrations that drop tables or columns without asking. --yes does not allow "
        "that.",
    ),
    Argument(
        "--rolling",
        action="store_true",
        help="Keep the previous code running during the migrations, even if it may fail.",
    ),
    Argument(
        "--reverse-migrations",
        action="store_true",
        help="Reverse the migrations that the code does not have and may not work with. This "
        "can drop data.",
    ),
    Argument(
        "--keep-migrations",
        action="store_true",
        help="Leave the migrations that the code does not have applied, even if it may fail.",
    ),
    Argument(
        "--restart-raftnodes",
        action="store_true",
        help="Restart the raftnodes one at a time, even if nothing that they use has changed.",
    ),
)
