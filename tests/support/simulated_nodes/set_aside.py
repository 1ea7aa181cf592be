"""Runs `raftctl set-aside` on a simulated machine."""

from __future__ import annotations

import re
from argparse import ArgumentParser
from unittest import mock

from raftdjango.cli.commands import set_aside as command
from raftdjango.ops.dialog import Dialog
from tests.support.simulated_nodes.commands import run_command
from tests.support.simulated_nodes.machine import Machine


def set_aside(machine: Machine, options: str, dialog: Dialog | None = None) -> str:
    """Run the command with these command-line options, and return its output."""
    dialog = dialog or Dialog()
    parser = ArgumentParser()
    parser.add_argument("--database")
    for argument in command.SetAside.arguments:
        argument.add_to(parser)
    parsed = parser.parse_args(options.split())
    command.SetAside.check(parsed)
    alias = parsed.database or next(iter(machine.databases))
    with mock.patch.object(command, "connections"):
        run_command(machine, command.SetAside(alias, dialog, **vars(parsed)).run_in_terminal)
    return "\n".join(dialog.messages)


def follow_advice(machine: Machine, message: str) -> None:
    """Run the first `set-aside` command that a message quotes."""
    set_aside(machine, re.search(r"raftctl set-aside([^']*)'", message)[1])
