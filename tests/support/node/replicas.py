"""Shared helpers for tests of simulated replicas."""

from __future__ import annotations

from contextlib import contextmanager

from raftdjango.formats.entries import ApplyResultKind
from raftdjango.node.raft import compaction
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert
from tests.support.simulated_nodes.clockwork import Event
from tests.support.simulated_nodes.stand_ins import SEGMENT_BYTES
from tests.support.waiting import wait_until


def add_chain(cluster, top: str, *names: str) -> None:
    """Start a chain of replicas below `top`, and wait until each follows its predecessor."""
    for above, name in zip((top, *names), names, strict=False):
        cluster.add_replica(name, follow=above)
        cluster.await_ready(name)
    await_path(cluster, names[-1], top, *names[:-1])
    cluster.settle()


def path(cluster, name: str) -> list[str]:
    """Return the nodes through which a replica gets its entries, starting with the member."""
    return cluster.status(name)["replica"]["path"]


def await_path(cluster, name: str, *nodes: str) -> None:
    wait_until(lambda: path(cluster, name) == list(nodes), f"{name} to follow {nodes}")


def copies(cluster, *names: str) -> list[int]:
    """Return how many snapshot downloads each replica has started. The default is all replicas."""
    return [
        cluster.log_of(name).count("Downloading a snapshot from")
        for name in names or cluster.replicas
    ]


@contextmanager
def not_applying(cluster, name: str):
    """Block a machine's applier at its next entry until the `with` block ends."""
    goes_on = Event()
    cluster[name].before_applying = goes_on.wait
    yield
    cluster[name].before_applying = None
    goes_on.set()


def write_long_note(cluster, name: str, key: int, size: int = SEGMENT_BYTES) -> None:
    client = cluster.client(name)
    proposal = command(insert(cluster.version, key, "x" * size), client=client)
    assert (
        client.propose(*proposal, timeout_s=NODE_TIMEOUT_S).apply_result.kind
        is ApplyResultKind.APPLIED
    )


def compact(cluster, monkeypatch, *names: str, beyond: int) -> None:
    """Make the running members compact their logs, and wait for the named members to finish."""
    with monkeypatch.context() as patch:
        patch.setattr(compaction, "LOG_COMPACT_BYTES", SEGMENT_BYTES)
        wait_until(
            lambda: all(cluster.status(name)["log_first_index"] > beyond for name in names),
            f"{names} to compact their logs",
        )
