"""`raftdjango manage`: run a management command with this computer's terminal, or detached."""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import ssh
from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.machine import PYTHON
from raftdjango.hosting.deploy.remote import commands
from raftdjango.hosting.raftsite.relay import advice_variables
from raftdjango.messages.advice import COMPUTER

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.raftsite.session import Session

LAUNCHER = (
    "import base64, json, os, signal, sys; "
    "assignments, *command = json.loads(base64.b64decode(sys.argv[1])); "
    'command = ["env", *assignments, *command] if assignments else command; '
    'command = ["sudo", "-n", *command] if os.getuid() else command; '
    "signal.signal(signal.SIGPIPE, signal.SIG_DFL); "
    'os.execvp(command[0], [word.encode("utf-8", "surrogateescape") for word in command])'
)
"""Decodes the arguments. Quoting them would not be safe, because login shells differ in syntax."""


def run_on(session: Session, machine: Machine, arguments: list[str]) -> int:
    """Run a command, and return its exit status. Never retry, because it may have had effects."""
    assignments = [f"{name}={value}" for name, value in advice_variables(arguments).items()]
    command = json.dumps([assignments, str(machine.site.manage_script), *arguments])
    status = ssh.run_attached(
        session.config.ssh_destination(machine.node),
        [PYTHON, "-I", "-c", LAUNCHER, base64.b64encode(command.encode()).decode()],
    )
    if status == ssh.FAILURE_STATUS:
        session.console.warn(
            f"{machine.node}: The exit status is {status}, which usually means that the SSH "
            "connection failed. The command may have run or may still be running, so check its "
            "effects before you repeat it. To let a command outlast the connection, add --detach."
        )
    return status


def start_detached(session: Session, machine: Machine, arguments: list[str]) -> None:
    """Start a command that continues without this computer."""
    with errors_of(machine.node):
        machine.call(commands.start_detached, arguments)
    logs = COMPUTER.command("logs", "--service", "manage", "--follow", node=machine.node)
    session.console.say(
        f"The command has started on {machine.node}. To see its output and exit status, run: {logs}"
    )
