"""`raftdjango deploy`, and `raftdjango rollback`, which deploys an earlier release."""

from __future__ import annotations

from argparse import SUPPRESS
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftdjango.cli import restoring
from raftdjango.cli.arguments import DROP_DATA, ENV, ENV_FILE, JSON, SAME_SITE, SKIP, YES, Argument
from raftdjango.cli.command import Command, local_path
from raftdjango.cli.removed import Removed
from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import REMOVAL_ADVICE

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context
    from raftdjango.hosting.deploy.remote.cutover import RestorePoint


_DRY_RUN = Argument(
    "--dry-run",
    action="store_true",
    help="Check the machines and show what would change, but change nothing.",
)
_UNSET_ENV = Argument(
    "--unset-env",
    action="append",
    default=[],
    dest="removed",
    metavar="NAME",
    help="Remove an environment variable from the machines. Can be used multiple times.",
)
_MIGRATIONS = (
    DROP_DATA,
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
        "--rolling",
        action="store_true",
        help="Keep the previous code running during the migrations, even if it may fail.",
    ),
)
_REPAIRS = (
    SKIP,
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
)
_DEPLOY_REPAIRS = (
    *_REPAIRS,
    SAME_SITE,
    Argument(
        "--raftnodes-only",
        action="store_true",
        help="Stop after starting the raftnodes, so that you can adopt or restore a database "
        "before the site starts.",
    ),
    Argument(
        "--restart-raftnodes",
        action="store_true",
        help="Restart the raftnodes one at a time, even if nothing that they use has changed.",
    ),
)
_MACHINES = (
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
)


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
    arguments = (_DRY_RUN, ENV, ENV_FILE, _UNSET_ENV, YES, JSON)
    interrupt_message = (
        "Each machine finishes the step that it has begun. To complete the deploy, run the same "
        "command again."
    )

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        _add_group(parser, "migrations", *_MIGRATIONS)
        _add_group(parser, "adding, replacing and removing machines", *_MACHINES)
        _add_group(parser, "repairs and maintenance", *_DEPLOY_REPAIRS)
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
        options.request = _make_request(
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
        _deploy(options.request, context)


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
        _DRY_RUN,
        Argument(
            "--revert-env",
            action="append",
            default=[],
            dest="reverted",
            metavar="NAME",
            help="Give a variable the value with which the release was built. Can be used multiple "
            "times.",
        ),
        ENV,
        _UNSET_ENV,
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
        _add_group(parser, "migrations", *_MIGRATIONS)
        _add_group(parser, "repairs and maintenance", *_REPAIRS)

    @classmethod
    def check(cls, options: Namespace) -> None:
        """Combine the options into a request, which rejects contradictory options."""
        options.request = _make_request(
            options,
            release=options.release,
            reverted_variables=options.reverted,
            restore_data=options.restore_data,
        )

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        from raftdjango.hosting.deploy.strategy import RestoreChosen

        request = options.request
        try:
            _deploy(request, context)
        except RestoreChosen as chosen:
            _restore(chosen.point, options, context)
            # The restore has left the site in maintenance, with data that the release fits.
            request = replace(
                request, release=chosen.release_id, restore_data=False, is_checkout_confirmed=True
            )
            _deploy(request, context)


def _add_group(parser: ArgumentParser, title: str, *arguments: Argument) -> None:
    group = parser.add_argument_group(title)
    for argument in arguments:
        argument.add_to(group)


def _make_request(options: Namespace, **fields: Any) -> DeployRequest:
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


def _deploy(request: DeployRequest, context: Context) -> None:
    from raftdjango.hosting.deploy.deployment import deploy
    from raftdjango.hosting.over_ssh.saved_secrets import offer_to_save_secrets

    context.terminal.report(deploy(request, context.terminal, on_started=offer_to_save_secrets))


def _restore(point: RestorePoint, options: Namespace, context: Context) -> None:
    from raftdjango.hosting.over_ssh.restoring import restore_before_rollback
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
