"""Entries that keep every applier busy for longer than a write's timeout, as migrations do."""

from __future__ import annotations

import random
from contextlib import suppress

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import ApplyResultKind, Pins, Statement, WriteSet
from raftdjango.node.applier.state_machine import StateMachine
from tests.support.simulated_nodes.clockwork import PROCESS, Thread, Violation, sleep
from tests.support.simulated_nodes.transactions import REQUEST_TIMEOUT_S
from tests.support.simulated_nodes.workers import Worker

SLOW = Statement("REINDEX note", (), Pins(bytes(16), "2026-01-01 00:00:00.000"))
_apply = StateMachine.apply


def apply_slowly(machine: StateMachine, entry, command, *arguments, **options):
    """Replaces `StateMachine.apply`. The slow statement takes a different time on each node."""
    body = command.body if command is not None else None
    is_slow = isinstance(body, WriteSet) and body.operations == (SLOW,)
    if is_slow and machine.earlier_result(entry, command) is None:
        process = PROCESS.get()
        group = process.machine.group()
        for _ in range(random.Random(f"{process.name} {entry.index}").randint(6, 15)):
            # A simulated process that has stopped would keep SQLite's lock.
            if group is not None and not group.state.stopping:
                sleep(REQUEST_TIMEOUT_S / 5)
    return _apply(machine, entry, command, *arguments, **options)


def amid_faults(world) -> None:
    """Propose one slow entry at a random time while faults are being injected."""
    rng = world.rng_of("slow entry")
    sleep(rng.uniform(0, world.plan.duration_s))
    worker = Worker(world, rng.choice(world.machines), 0)
    with suppress(CommitUncertain, ClusterUnavailable):
        worker.propose(WriteSet(0, (SLOW,)))
        world.coverage["a slow entry amid faults"] += 1
    worker.client.close()


def without_faults(world) -> None:
    """Check that a slow entry is applied, and that no concurrent write fails or is uncertain."""
    is_done = False

    def write(worker: Worker) -> None:
        while not is_done:
            worker.write_blindly()
            sleep(0.2)
        worker.client.close()

    workers = [Worker(world, machine, 200 + at) for at, machine in enumerate(world.machines)]
    threads = [Thread(target=write, args=(worker,)) for worker in workers]
    for thread in threads:
        thread.start()
    worker = Worker(world, world.machines[-1], 0)
    result = worker.propose(WriteSet(0, (SLOW,))).apply_result
    if result.kind is not ApplyResultKind.APPLIED:
        raise Violation(f"a slow entry came to {result}")
    worker.client.close()
    is_done = True
    for thread in threads:
        thread.join()
    world.coverage["all writes outlasted a slow entry"] += 1
