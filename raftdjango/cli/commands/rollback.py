"""`raftdjango rollback`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.subcommands.arguments import (
    add_migration_arguments,
    add_repair_arguments,
    deploy_arguments,
    make_request,
)
from raftdjango.ops.arguments import JSON, YES, Argument

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context

EXAMPLES = [
    "raftdjango rollback",
    "raftdjango rollback 3f9c2a71b0de",
    "raftdjango rollback --revert-env EMAIL_HOST",
]
DESCRIPTION = (
    "Returns to the code of an earlier release. The site keeps its current secrets and environment "
    "variables, so a revoked key does not come back. The command asks before it reverses a "
    "migration."
)
ARGUMENTS = [
    Argument(
        "release",
        nargs="?",
        default="previous",
        metavar="ID",
        help="The release to return to. Defaults to the previous release.",
    ),
    *deploy_arguments("--dry-run"),
    Argument(
        "--revert-env",
        action="append",
        default=[],
        dest="reverted",
        metavar="NAME",
        help="Give a variable the value with which the release was built. Can be used multiple "
        "times.",
    ),
    *deploy_arguments("--env", "--unset-env"),
    YES,
    JSON,
]
INTERRUPT_MESSAGE = (
    "Each machine finishes the step that it has begun. To complete the rollback, run the command "
    "again with the id of the release."
)


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options that the help lists after the everyday options."""
    add_migration_arguments(parser)
    add_repair_arguments(parser)


def check(options: Namespace) -> None:
    """Combine the options into a request, which rejects contradictory options."""
    options.request = make_request(
        options,
        release=options.release,
        reverted_variables=options.reverted,
    )


def run(context: Context, options: Namespace) -> None:
    """Deploy the retained release."""
    from raftdjango.hosting.deploy.deployment import deploy
    from raftdjango.hosting.raftsite.secrets_offer import offer_to_save_secrets

    result = deploy(options.request, context.terminal, on_started=offer_to_save_secrets)
    context.terminal.report(result)
