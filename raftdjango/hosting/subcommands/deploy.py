"""The `deploy` subcommand, which runs on the developer's computer and needs no local raftnode."""

from __future__ import annotations

import shutil
from importlib.util import find_spec

from raftdjango.fileio.unix import IS_UNIX
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.operation import (
    DATABASE_OPTION,
    YES,
    Argument,
    Operation,
    UnsupportedOption,
)


class Deploy(Operation):
    name = "deploy"
    help = "Install or update the project on all machines over SSH, without downtime."
    description = (
        "Installs the project in this Git checkout on the machines in NODES, migrates, and "
        "switches to the new code. Use the same command for the first installation, for "
        "an update, after adding or replacing a machine, and after an interruption."
    )
    arguments = (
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
            help="Copy the variables in a file that 'raftsite secrets' has written to the "
            "machines. Later deploys keep them.",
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
            "--raftnodes-only",
            action="store_true",
            help="Stop after starting the raftnodes, so that you can adopt or restore a database "
            "before the site starts.",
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
        Argument(
            "--new-certificates",
            action="store_true",
            help="Replace the nodes' certificates, and stop trusting the earlier certificates.",
        ),
        Argument(
            "--release",
            metavar="ID",
            help="Deploy a release that the machines have retained, instead of this checkout. "
            "Pass its id or the word 'previous'.",
        ),
        YES,
    )
    unsupported_options = (
        DATABASE_OPTION,
        UnsupportedOption(
            "timeout",
            "{subcommand} does not accept --timeout. To change how long it waits for a raftnode or "
            "web server to become ready, set RAFTDJANGO['DEPLOY']['TIMEOUT_S'].",
        ),
    )
    # The system checks need the machines' secrets and files, so they run there.
    needs_settings = False
    interrupt_message = (
        "Each machine finishes the step that it has begun. To complete the deploy, run the same "
        "command again."
    )

    def run(self) -> None:
        check_can_deploy()
        from raftdjango.hosting.deploy.deployment import DeployRequest, deploy

        options = self.options
        request = DeployRequest(
            copied_variables=options.copied,
            env_file=options.env_file,
            removed_variables=options.removed,
            skipped_nodes=options.skipped,
            left_behind=options.left_behind,
            dry_run=options.dry_run,
            raftnodes_only=options.raftnodes_only,
            allow_downtime=options.allow_downtime,
            trust_new_hosts=options.yes,
            rolling=options.rolling,
            reverse_migrations=options.reverse_migrations,
            keep_migrations=options.keep_migrations,
            new_certificates=options.new_certificates,
            restart_raftnodes=options.restart_raftnodes,
            release=options.release,
        )
        self.dialog.report(deploy(request, self.dialog))


def check_can_deploy() -> None:
    """Raise `OperationAborted` unless this computer has what a deploy requires."""
    if not IS_UNIX:
        raise OperationAborted("This command requires Linux or macOS. On Windows, use WSL.")
    if find_spec("cryptography") is None:
        raise OperationAborted(
            "This command requires the package cryptography. Install raftdjango with the "
            "extra 'deploy', or run: pip install cryptography"
        )
    if shutil.which("ssh") is None:
        raise OperationAborted("This command requires 'ssh'. Install the OpenSSH client.")
