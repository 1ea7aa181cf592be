"""The `deploy` subcommand, which runs on the developer's computer and needs no local raftnode."""

from __future__ import annotations

import shutil
from importlib.util import find_spec

from raftdjango.fileio.unix import IS_UNIX
from raftdjango.hosting.subcommands.arguments import (
    DEPLOY_ARGUMENTS,
    DEPLOY_INTERRUPTED,
    make_request,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.operation import DATABASE_OPTION, Operation, UnsupportedOption


class Deploy(Operation):
    name = "deploy"
    help = "Install or update the project on all machines over SSH, without downtime."
    description = (
        "Installs the project in this Git checkout on the machines in NODES, migrates, and "
        "switches to the new code. Use the same command for the first installation, for "
        "an update, after adding or replacing a machine, and after an interruption."
    )
    arguments = DEPLOY_ARGUMENTS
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
    interrupt_message = DEPLOY_INTERRUPTED

    def run(self) -> None:
        check_can_deploy()
        from raftdjango.hosting.deploy.deployment import deploy

        options = self.options
        request = make_request(
            options,
            env_file=options.env_file,
            same_site=options.same_site,
            raftnodes_only=options.raftnodes_only,
            trust_new_hosts=options.yes,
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
