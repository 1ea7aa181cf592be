"""Recover a simulated cluster from its last surviving member."""

from __future__ import annotations

from pathlib import Path

from raftdjango.ops.repair import recover as recovering
from tests.support.node.nodes import GROUP
from tests.support.simulated_nodes.commands import run_command


def recover(cluster, name: str) -> Path | None:
    """Do what `raftctl recover --yes` does once it has found that no other member answers."""

    def run() -> Path | None:
        with recovering.node_stopped():
            return recovering.recover(recovering.read_surviving_state(GROUP))

    return run_command(cluster[name], run)
