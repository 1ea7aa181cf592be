"""The options that `raftdjango restore` and `raftdjango import` share."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.hosting.subcommands.arguments import deploy_arguments
from raftdjango.ops.arguments import COMMON_OPTIONS, HOLD_TASKS, RUN_TASKS
from raftdjango.ops.errors import UsageError
from raftdjango.ops.restore.options import ANSWERS, BACKUP_FILES

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context

INTERRUPT_MESSAGE = (
    "If the restore had begun to change data, it continues on the machines. The site resumes "
    "by itself, unless it remains partly restored or its code does not fit the data. If the site "
    "has not started yet, run the command again."
)


def add_arguments(parser: ArgumentParser) -> None:
    """Add the shared options."""
    tasks = parser.add_mutually_exclusive_group()
    for argument in (
        *ANSWERS,
        *deploy_arguments("--skip", "--env-file", "--env", "--same-site", "--drop-data"),
        *BACKUP_FILES,
    ):
        argument.add_to(tasks if argument in {HOLD_TASKS, RUN_TASKS} else parser)


def deploy_request(context: Context, options: Namespace) -> DeployRequest:
    """Return how to log in to the machines, and how to deploy the site if it is new."""
    env_file = options.env_file
    return DeployRequest(
        copied_variables=options.copied,
        env_file=env_file and str(context.directory / Path(env_file).expanduser()),
        skipped_nodes=options.skipped,
        same_site=options.same_site,
        allow_downtime=True,  # Only a site that has never started is deployed.
        trust_new_hosts=options.trust_new_hosts,
        drop_data=options.drop_data,
    )


def local_command(options: Namespace) -> list[str]:
    """Return the beginning of the arguments with which manage.py restores from the local node."""
    if options.env_file or options.copied:
        raise UsageError("--env and --env-file need SSH. Give the container its variables instead.")
    if options.drop_data:
        raise UsageError(
            "--drop-data needs SSH. Omit it. If a migration would drop restored data, the "
            "container then names the variable that allows the migration."
        )
    words = ["raftctl", "restore-local", *COMMON_OPTIONS]
    words += [f"--skip={node}" for node in options.skipped]
    return [*words, "--same-site"] if options.same_site else words
