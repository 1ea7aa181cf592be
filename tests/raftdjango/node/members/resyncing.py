"""Helpers that start, block and await the resync of a member."""

from __future__ import annotations

from raftdjango.node.link.calls import Resync
from tests.support.node.members import ask
from tests.support.simulated_nodes.clockwork import Event
from tests.support.waiting import wait_until


def resync(cluster):
    ask(cluster, "n2", Resync())


def hold_copy(cluster):
    """Resync n2, and block the snapshot's download until the returned event is set."""
    arrives = Event()
    machine = cluster["n2"]
    asked = []

    def wait(path):
        if path.match("copy.*.part"):
            asked.append(path)
            arrives.wait()

    machine.before_io = wait
    resync(cluster)
    wait_until(lambda: asked, "the copy")
    return arrives


def await_copy(cluster, name="n2"):
    wait_until(lambda: cluster.status(name).get("from_copy"), f"{name} to serve its copy")
