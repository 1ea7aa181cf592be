"""`raftdjango deploy`."""

from __future__ import annotations

from argparse import SUPPRESS
from typing import TYPE_CHECKING

from raftdjango.cli.arguments import JSON, YES
from raftdjango.cli.command import Command, local_path
from raftdjango.cli.deploy_options import (
    DEPLOY_INTERRUPTED,
    add_migration_arguments,
    add_repair_arguments,
    deploy_arguments,
    make_request,
)
from raftdjango.management.removed import Removed
from raftdjango.messages.upgrades import REMOVAL_ADVICE

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context


class Deploy(Command):
    name = "deploy"
    accepts_node = False
    examples = (
        "raftdjango deploy",
        "raftdjango deploy --dry-run",
        "raftdjango deploy --env STRIPE_KEY",
    )
    description = (
        "Installs this Git checkout on the site's machines, migrates, and switches to the new code "
        "one machine at a time. If a migration would break the running code, requests wait while "
        "it runs, and get a maintenance page if it takes long. Use the same command for the first "
        "installation, for an update, and after an interruption. To add, replace or remove a "
        "machine without changing the code, add --machines-only."
    )
    arguments = (*deploy_arguments("--dry-run", "--env", "--env-file", "--unset-env"), YES, JSON)
    interrupt_message = DEPLOY_INTERRUPTED

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        add_migration_arguments(parser)
        group = parser.add_argument_group("adding, replacing and removing machines")
        for argument in deploy_arguments("--machines-only", "--machines-and-code"):
            argument.add_to(group)
        add_repair_arguments(parser, "--same-site", "--raftnodes-only", "--restart-raftnodes")
        parser.add_argument(
            "--new-certificates",
            action=Removed,
            nargs=0,
            const="--new-certificates has been removed, because rotating the secret now replaces "
            f"the nodes' certificates. {REMOVAL_ADVICE}",
            help=SUPPRESS,
        )

    @classmethod
    def check(cls, options: Namespace) -> None:
        """Combine the options into a request, which rejects contradictory options."""
        options.request = make_request(
            options,
            env_file=options.env_file and str(local_path(options.env_file)),
            machines_only=options.machines_only,
            machines_and_code=options.machines_and_code,
            same_site=options.same_site,
            raftnodes_only=options.raftnodes_only,
            restart_raftnodes=options.restart_raftnodes,
        )

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        """Deploy the checkout."""
        from raftdjango.hosting.deploy.deployment import deploy
        from raftdjango.hosting.raftsite.saved_secrets import offer_to_save_secrets

        result = deploy(options.request, context.terminal, on_started=offer_to_save_secrets)
        context.terminal.report(result)
