"""Corrupts the files of one machine at a time while a seed's other faults occur."""

from __future__ import annotations

from tests.support.harness import disk_faults
from tests.support.simulated_nodes.clockwork import Violation, sleep
from tests.support.simulated_nodes.machine import GROUP, Disk

HEALING_S = 100.0
COMPARE_S = 20.0
"""The interval between database comparisons."""


def amid_faults(world) -> None:
    rng = world.rng_of("damage")
    while not world.is_quiet:
        sleep(rng.uniform(0.1, 2))
        if len(world.machines) > 2 and world.are_settled() and not world.is_quiet:
            # The loss of a second log or disk would need an operator.
            world.is_corrupt = True
            machine = rng.choice(world.machines)
            fault = rng.choice((_of_the_log, _of_the_log, _of_a_page, _of_the_file, _of_the_wal))
            world.coverage[f"corruption {fault.__name__.strip('_').replace('_', ' ')}"] += 1
            fault(world, machine, rng)
            _await_healing(world, machine)
            world.is_corrupt = False


def _of_the_log(world, machine, rng) -> None:
    """Corrupt the log, often while the only other nodes with its newest entries are down."""
    others = [node for node in world.machines if node is not machine]
    behind = rng.sample(others, len(world.machines) // 2) if rng.random() < 0.6 else []
    for node in behind:
        node.kill()
    sleep(rng.uniform(0, 1.5))
    while not machine.serves:
        sleep(0.01)
    for node in world.machines if behind else [machine]:
        node.kill()
    machine.disk = Disk(machine, machine.rng)
    log = machine.settings.group_dir(GROUP) / "log"
    try:
        if behind and rng.random() < 0.6:
            # Only the watermarks reveal this loss, since the database is deleted too.
            path, offsets = disk_faults.records(log)
            disk_faults.truncate(path, offsets[max(0, len(offsets) - 1 - rng.randint(1, 30))])
            for end in ("", "-wal"):
                disk_faults.beside(machine.database, end).unlink(missing_ok=True)
        else:
            rng.choice(disk_faults.OF_THE_LOG)(log)
    except LookupError:  # A snapshot has just replaced the log, which has no records yet.
        disk_faults.remove_all_segments(log)
    for node in [machine, *behind]:
        node.start()
    sleep(rng.uniform(0, 3))
    for node in others:
        node.start()


def _of_a_page(world, machine, rng) -> None:
    """Corrupt a page. Unless the page is overwritten, a read or the next comparison notices."""
    name = rng.choice(("sqlite_master", "note", "counter", "ticket"))
    page = 1 if name == "sqlite_master" else disk_faults.root_page(machine.database, name)
    is_down = rng.random() < 0.5
    if is_down:
        machine.kill()
        disk_faults.checkpoint(machine.database)
    disk_faults.overwrite_page(machine.database, page)
    machine.start()
    sleep(COMPARE_S)


def _of_the_file(world, machine, rng) -> None:
    if rng.random() < 0.5:
        machine.kill()
    for end in rng.choice((("",), ("", "-wal", "-shm"))):
        disk_faults.beside(machine.database, end).unlink(missing_ok=True)
    machine.start()
    sleep(1.5)


def _of_the_wal(world, machine, rng) -> None:
    machine.kill()
    wal = disk_faults.beside(machine.database, "-wal")
    if size := wal.stat().st_size:
        disk_faults.flip_bit(wal, rng.randrange(size))
    machine.start()


def _await_healing(world, machine) -> None:
    for _ in range(int(HEALING_S * 10)):
        sleep(0.1)
        if machine.serves and (status := machine.status())["ready"] and not status["suspect"]:
            world.coverage["a node was healed with a copy"] += bool(status["healed"])
            return
    raise Violation(f"{machine.name} does not heal: {machine.state()}")
