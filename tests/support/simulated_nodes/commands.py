"""Runs the functions behind `raftctl` on a simulated machine."""

from __future__ import annotations

import sys
from contextlib import ExitStack, closing
from unittest import mock

from tests.support.simulated_nodes.clockwork import Call, Process
from tests.support.simulated_nodes.machine import Machine


def run_command(machine: Machine, function, *arguments, **options):
    """Call a function of `raftdjango.ops` in a new process of a machine, and return its result.

    The function uses the simulated machine's settings, files and raftnode instead of Django's
    settings. Only one command may run at a time.
    """
    process = Process(machine.cluster.loop, machine.name)
    process.machine = machine
    with ExitStack() as stack:
        stack.callback(process.end)
        stand_ins = {
            "get_settings": lambda: machine.settings,
            "group_of": lambda alias: alias,
            "database_path": machine.databases.get,
            "replicated_aliases": lambda: list(machine.databases),
            "backed_up_aliases": lambda: list(machine.databases),
            "starter_for": lambda alias: None,
            "node_client": lambda alias: stack.enter_context(
                closing(machine.cluster.client(machine.name, alias))
            ),
        }
        for name, module in list(sys.modules.items()):
            if name.startswith(("raftdjango.ops.", "raftdjango.cli.")):
                for attribute in stand_ins.keys() & vars(module).keys():
                    stack.enter_context(mock.patch.object(module, attribute, stand_ins[attribute]))
        return process.run(lambda: Call(function, *arguments, **options)).result()
