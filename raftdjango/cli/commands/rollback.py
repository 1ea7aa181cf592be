"""`raftdjango rollback`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.cli import restoring
from raftdjango.cli.arguments import JSON, Argument
from raftdjango.cli.command import Command
from raftdjango.cli.deploy_options import (
    add_migration_arguments,
    add_repair_arguments,
    deploy_arguments,
    make_request,
)
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context
    from raftdjango.hosting.deploy.remote.cutover import RestorePoint


class Rollback(Command):
    name = "rollback"
    examples = (
        "raftdjango rollback",
        "raftdjango rollback 3f9c2a71b0de",
        "raftdjango rollback --revert-env EMAIL_HOST",
    )
    description = (
        "Returns to the code of an earlier release. The site keeps its current secrets and "
        "environment variables, so a revoked key does not come back. If a migration is in the way, "
        "the command asks whether to reverse it, to keep it, or to restore the data from before it."
    )
    arguments = (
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
        Argument(
            "--restore-data",
            action="store_true",
            help="Restore the data from before the migrations that are in the way. This discards "
            "all later writes, so --yes does not allow it.",
        ),
        JSON,
    )
    accepts_node = False
    interrupt_message = (
        "Each machine finishes the step that it has begun. To complete the rollback, run the "
        "command again with the id of the release."
    )

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        restoring.add_answers(parser)
        add_migration_arguments(parser)
        add_repair_arguments(parser)

    @classmethod
    def check(cls, options: Namespace) -> None:
        """Combine the options into a request, which rejects contradictory options."""
        options.request = make_request(
            options,
            release=options.release,
            reverted_variables=options.reverted,
            restore_data=options.restore_data,
        )

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        from raftdjango.hosting.deploy.deployment import deploy
        from raftdjango.hosting.deploy.strategy import RestoreChosen
        from raftdjango.hosting.raftsite.saved_secrets import offer_to_save_secrets

        request = options.request
        terminal = context.terminal
        try:
            result = deploy(request, terminal, on_started=offer_to_save_secrets)
        except RestoreChosen as chosen:
            _restore(chosen.point, options, context)
            # The restore has left the site in maintenance, with data that the release fits.
            request = replace(
                request, release=chosen.release_id, restore_data=False, is_checkout_confirmed=True
            )
            result = deploy(request, terminal, on_started=offer_to_save_secrets)
        terminal.report(result)


def _restore(point: RestorePoint, options: Namespace, context: Context) -> None:
    from raftdjango.hosting.raftsite.restoring import restore_before_rollback
    from raftdjango.ops.restore.request import Source

    session = context.session
    if node := point["node"]:
        if node not in session.nodes or node in options.skipped:
            raise OperationAborted(
                f"Only {node} has the backup from before the migrations. The site was not changed. "
                "Include that machine in the rollback, or omit --restore-data."
            )
        session.nodes = [node]
    undo_points = tuple(point["undo"])
    restore = restoring.make_request(options, Source(), all_databases=True, undo_points=undo_points)
    restore_before_rollback(session, restore, options.request, context.terminal)
