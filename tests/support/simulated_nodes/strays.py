"""Starts two misconfigured machines while a seed's other faults occur.

One has a copy of a member's settings. The other forms its own cluster, and then gets the main
cluster's `NODES`.
"""

from __future__ import annotations

from dataclasses import replace

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import Pins, Statement, WriteSet
from tests.support.simulated_nodes.clockwork import Violation, sleep
from tests.support.simulated_nodes.machine import Machine
from tests.support.simulated_nodes.workers import Worker

MEETING_S = 100.0
"""Longer than the one-minute backoff of a node that was killed three times at the same entry."""


def amid_faults(world) -> None:
    rng = world.rng_of("strays")
    while not world.are_settled():
        sleep(0.1)
    world.coverage["two machines went astray"] += 1
    copy = _stray(world, "copy", joins=rng.random() < 0.5)
    copy.settings = replace(rng.choice(world.machines).settings, data_dir=copy.settings.data_dir)
    lone = _stray(world, "lone", joins=False)
    try:
        copy.start()
        lone.start()
        _write(world, lone, "alone")
        nodes = {machine.name: machine.settings.url for machine in [*world.machines, lone]}
        lone.settings = replace(lone.settings, nodes=nodes)
        lone.joins = rng.random() < 0.5
        lone.kill()
        lone.start()
        while not world.is_quiet:
            _watch(world, copy)
            sleep(0.1)
        _await(lambda: world.are_settled() and _yields(lone), "the lone machine stays in service")
        lone.kill()
        lone.start()
        if _write(world, lone, "beside"):
            raise Violation("the lone machine takes a write beside the cluster")
        _watch(world, copy)
    finally:
        copy.kill()
        lone.kill()
    lone.wipe()
    lone.joins = lone.is_stray = False
    world.machines.append(lone)
    lone.start()
    _await(world.are_settled, "the wiped machine does not join by itself")


def _stray(world, name: str, *, joins: bool) -> Machine:
    machine = world.add(name, nodes={name: f"http://{name}"}, joins=joins)
    machine.is_stray = True
    return machine


def _write(world, machine: Machine, table: str) -> bool:
    while not machine.serves:
        sleep(0.001)
    worker = Worker(world, machine, 0)
    pins = Pins(b"\0" * 16, "2026-01-01 00:00:00.000")
    statement = Statement(f"CREATE TABLE {table} (id)", (), pins)
    version = machine.group().state.opened.applier.state.schema_version
    try:
        worker.propose(WriteSet(version, (statement,)))
    except ClusterUnavailable as error:
        if "two clusters" not in str(error):
            raise
        return False
    finally:
        worker.client.close()
    return True


def _yields(machine: Machine) -> bool:
    return machine.serves and "two clusters" in machine.status()["not_ready_reason"]


def _watch(world, copy: Machine) -> None:
    if copy.serves and copy.status()["cluster_id"]:
        raise Violation(f"a copy of its settings has taken the place of {copy.settings.node_id}")
    # A lagging node may defer to the other cluster until it has caught up, but its status must
    # report the lag.
    for machine in world.machines:
        if _yields(machine) and "may be behind" not in machine.status()["not_ready_reason"]:
            raise Violation(f"{machine.name} yields to a lone machine: {machine.state()}")


def _await(condition, otherwise: str) -> None:
    for _ in range(int(MEETING_S * 10)):
        if condition():
            return
        sleep(0.1)
    raise Violation(otherwise)
