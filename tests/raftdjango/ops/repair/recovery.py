"""Recover a simulated cluster from its last surviving member."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

from raftdjango.cli.commands.repairs import Recover
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.repair import recover as recovering
from tests.support.node.nodes import GROUP
from tests.support.simulated_nodes.commands import run_command


def recover(cluster, name: str) -> Path | None:
    """Do what `raftctl recover --yes` does once it has found that no other member answers."""

    def run() -> Path | None:
        with recovering.node_stopped():
            return recovering.recover(recovering.read_surviving_state(GROUP))

    return run_command(cluster[name], run)


def run_subcommand(cluster, name: str = "n1", **options):
    """Run `raftctl recover` on a machine, and return its dialog."""
    dialog = mock.MagicMock(Dialog)
    with mock.patch.object(recovering, "_is_raftnode_running", return_value=False):
        run_command(cluster[name], Recover(GROUP, dialog, **options).run)
    return dialog
