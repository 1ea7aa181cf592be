"""Run a management command on a machine, with its input and output on this computer.

`raftctl` also relays its progress and its questions, and `formats/wire/relay.py` describes that
protocol. Any other command of `raftdjango manage` gets this computer's terminal, or runs detached.
"""

from __future__ import annotations

import base64
import json
import os
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from raftdjango.conf import replicated_aliases
from raftdjango.formats.wire import relay
from raftdjango.hosting.deploy import ssh
from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.machine import PYTHON
from raftdjango.hosting.deploy.remote import commands
from raftdjango.ops.errors import EXIT_NOT_ATTEMPTED, OperationAborted, UsageError
from raftdjango.utils.advice import COMPUTER, SITE_OPTION_VARIABLE, is_read_by_operator

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.over_ssh.session import Session
    from raftdjango.ops.dialog import Dialog

    EventHandlers = Mapping[str, Callable[[Any], None]]


APPROVED_EVENT = "approved"
"""The event for a command's question that the operator has just confirmed."""
ERROR_PREFIX = "CommandError: "
USAGE_PREFIX = "usage: "


@dataclass(frozen=True)
class Result:
    """The outcome of `run_raftctl()`."""

    status: int
    error: str
    """The redacted reason for a nonzero status. It has not been displayed."""
    report: Any
    """The unredacted result for `--json`."""

    def check(self) -> None:
        """If the command has failed, raise the error that leads to the same exit status."""
        if self.status == EXIT_NOT_ATTEMPTED:
            raise UsageError(self.error)
        if self.status:
            raise OperationAborted(self.error)


def advice_variables(command: Sequence[str]) -> dict[str, str]:
    """Return the variables that make a management command advise this computer's commands."""
    if is_read_by_operator(command):
        return {SITE_OPTION_VARIABLE: os.environ.get(SITE_OPTION_VARIABLE, "")}
    return {}


def run_raftctl(
    session: Session,
    machine: Machine,
    arguments: Sequence[str],
    dialog: Dialog,
    *,
    events: EventHandlers | None = None,
) -> Result:
    """Run a command once. If this computer disconnects, the command runs to its end.

    `events` handles the command's `notify()`. A handler may make calls on any machine.
    """
    command = ["raftctl", arguments[0], "--skip-checks", *arguments[1:]]
    variables = {relay.VARIABLE: "1", **advice_variables(command)}
    # A variable such as QUEUE=default must not garble an undo command.
    for alias in replicated_aliases():
        session.console.show_verbatim([f" {alias}:", f"--database {alias}", f"Database {alias}"])
    output = _Output(session.console, machine, dialog, wants_json="--json" in arguments)
    machine.handle_output = output.handle
    with errors_of(machine.node), dialog.working(f"Waiting for {machine.node}"):
        outcome = machine.call(commands.start, command, variables, relay.QUESTION_PREFIX)
        while isinstance(outcome, str):
            reply = _reply(session.console, json.loads(outcome), events or {})
            outcome = machine.call(commands.reply, json.dumps(reply))
    return _correct_start_advice(session, machine.node, output.finish(outcome))


def _correct_start_advice(session: Session, node: str, result: Result) -> Result:
    """Follow a machine's advice to start it with the advice for a site that was stopped."""
    if node != session.stopped_node or COMPUTER.command("start", node=node) not in result.error:
        return result
    advice = (
        f"However, {node} was stopped on purpose, and that command would let the visitors back "
        "in. To use the databases while the site stays stopped, "
        f"{COMPUTER.instruction('start', '--raftnodes-only')} instead."
    )
    return replace(result, error=f"{result.error}\n{advice}")


def _reply(console: Console, call: list[Any], events: EventHandlers) -> dict[str, Any]:
    try:
        match call:
            case ["confirm", question]:
                console.confirm(question)
                if APPROVED_EVENT in events:
                    events[APPROVED_EVENT](question)
            case ["notify", event, data]:
                if event in events:
                    events[event](data)
            case ["require", question, flag]:
                console.require(question, flag=flag)
            case ["choose", question, choices]:
                return {"answer": console.choose(question, choices)}
            case _:
                return {"error": "Upgrade raftdjango on your computer to the site's version."}
    except OperationAborted as error:
        return {"error": str(error)}
    return {"answer": None}


class _Output:
    """Displays a command's output as it arrives, and holds back its final error."""

    def __init__(
        self, console: Console, machine: Machine, dialog: Dialog, *, wants_json: bool
    ) -> None:
        self._console = console
        self._node = machine.node
        self._dialog = dialog
        self._wants_json = wants_json
        self._report = None
        self._error_lines: list[str] = []

    def handle(self, stream: str, line: str) -> None:
        if stream == "stderr":
            if self._error_lines or line.startswith((ERROR_PREFIX, USAGE_PREFIX)):
                self._error_lines.append(line)
            else:
                self._console.warn(line)
        elif line.startswith(relay.MESSAGE_PREFIX):
            self._handle_call(json.loads(line.removeprefix(relay.MESSAGE_PREFIX)))
        elif not self._wants_json:
            self._console.say(line)

    def _handle_call(self, call: list[Any]) -> None:
        match call:
            case ["say", text] if not self._wants_json:
                self._console.say(text)
            case ["warn", text]:
                self._console.warn(text)
            case ["step", label, done, total]:
                self._dialog.step(self._console.redact(label))(done, total)
            case ["report", report]:
                self._report = report

    def finish(self, status: int) -> Result:
        error = "\n".join(self._error_lines).removeprefix(ERROR_PREFIX)
        if status and not error:
            error = f"The command exited with status {status}."
        message = self._console.redact(f"{self._node}: {error}") if status else ""
        return Result(status, message, self._report)


# -- Other management commands ---------------------------------------------------------------------

LAUNCHER = (
    "import base64, json, os, signal, sys; "
    "assignments, *command = json.loads(base64.b64decode(sys.argv[1])); "
    'command = ["env", *assignments, *command] if assignments else command; '
    'command = ["sudo", "-n", *command] if os.getuid() else command; '
    "signal.signal(signal.SIGPIPE, signal.SIG_DFL); "
    'os.execvp(command[0], [word.encode("utf-8", "surrogateescape") for word in command])'
)
"""Decodes the arguments. Quoting them would not be safe, because login shells differ in syntax."""


def run_attached(session: Session, machine: Machine, arguments: list[str]) -> int:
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
