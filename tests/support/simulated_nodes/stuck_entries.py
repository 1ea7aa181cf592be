"""Entries that fail or are slow on some or all nodes, and an operator who rejects them at random.

The operator also tries to reject entries that a member is about to apply, or has applied. All nodes
must still get the same apply result, and no acknowledged write may be lost.
"""

from __future__ import annotations

import random

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import ApplyResultKind, Pins, Statement, WriteSet
from raftdjango.formats.wire.peer_pb2 import StuckEntry
from raftdjango.node.applier import statements
from tests.support.simulated_nodes.clockwork import PROCESS, Thread, sleep
from tests.support.simulated_nodes.workers import Worker

INSERT = "INSERT INTO note VALUES (?, ?) -- stuck"
PINS = Pins(bytes(16), "2026-01-01 00:00:00.000")
KINDS = {
    "failing": ("fail",),
    "slow": ("slow",),
    "mixed": ("fail", "slow", "slow", "work"),
}
"""What an entry of each kind may do on a node."""
_execute = statements.execute_pinned


def execute(connection, pinning, statement):
    """Replaces `execute_pinned`."""
    machine = PROCESS.get().machine
    if statement.sql == INSERT and not machine.cluster.is_quiet:
        text = statement.parameters[1]
        rng = random.Random(f"{machine.cluster.seed} {machine.name} {text}")
        does = rng.choice(KINDS[text.split()[0]])
        if does == "fail":
            raise ValueError("nobody has foreseen this")
        sleep(rng.uniform(0, 8) if does == "slow" else 0)
    return _execute(connection, pinning, statement)


def amid_faults(world) -> None:
    """Propose stuck entries and reject entries at random. Then restart the nodes that failed."""
    rng = world.rng_of("stuck entries")
    operator = Thread(target=_reject_at_random, args=(world,))
    operator.start()
    number = 0
    while not world.is_quiet:
        sleep(rng.uniform(0, 3))
        number += 1
        _propose(world, rng.choice(world.machines), -100 - number, rng.choice(list(KINDS)))
    operator.join()
    for machine in world.machines:
        if machine.serves and machine.group().rejection.has_failed:
            machine.stop()


def _propose(world, machine, key: int, kind: str) -> None:
    promises = world.promises
    text = f"{kind} {key}"
    worker = Worker(world, machine, 0)
    try:
        result = worker.propose(WriteSet(0, (Statement(INSERT, (key, text), PINS),))).apply_result
    except CommitUncertain as doubt:
        promises.doubtful[text] = doubt
    except ClusterUnavailable:
        promises.rejected.add(text)
    else:
        (promises.written if result.kind is ApplyResultKind.APPLIED else promises.rejected).add(
            text
        )
    worker.client.close()


def _reject_at_random(world) -> None:
    rng = world.rng_of("operator")
    while not world.is_quiet:
        sleep(rng.uniform(0, 4))
        machine = rng.choice(world.machines)
        if not machine.serves or machine.process.paused:
            continue
        group = machine.group()
        if current := group.state.opened.applier.current:
            # As the manual requires, the operator names a machine as restarted only if a power cut
            # cannot have hidden that it applied the entry.
            restarted = [node.name for node in world.machines if current[0] not in world.applied]
            request = StuckEntry(index=current[0], restarted=restarted)
            machine.process.run(group.rejection.reject, request)
            world.coverage["an operator asked to reject an entry"] += 1
