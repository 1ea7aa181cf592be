"""Commands that propose, read, write to disk and crash nodes."""

from __future__ import annotations

from raftcore import RaftCore
from tests.raftcore.scenarios.commands.language import (
    ask,
    command,
    last_number,
    number,
    one,
    options,
)
from tests.raftcore.scenarios.world import ScenarioError, World


@command
def propose(world: World, arguments: list[str]) -> None:
    """propose n1 x [y z] [bytes=1000]

    Propose these commands together. With `bytes`, each command is padded to that size.
    """
    (name, *commands), pairs = options(arguments, {"bytes"})
    size = number(pairs.get("bytes", "0"))
    world[name]

    def action(core: RaftCore, now_ms: int) -> None:
        for text in commands:
            core.propose(text.encode().ljust(size, b"."), now_ms)

    ask(world, name, action)


@command
def hurry(world: World, arguments: list[str]) -> None:
    """hurry n1 n2

    Tell the leader n1 that clients of n2 are waiting.
    """
    if len(arguments) != 2:
        raise ScenarioError("hurry <leader> <member>")
    ask(world, arguments[0], lambda core, now_ms: core.hurry(arguments[1], now_ms))


@command
def read(world: World, arguments: list[str]) -> None:
    """read n1 [3]

    Ask n1 for a linearizable read, or for several at once. Reads are numbered per node.
    """
    named, count = last_number(arguments)
    name = one(world, named)

    def action(core: RaftCore, now_ms: int) -> None:
        for _ in range(count or 1):
            core.read_index(now_ms)

    ask(world, name, action)


@command
def disk(world: World, arguments: list[str]) -> None:
    """disk n1 slow|fast

    A slow disk writes only on a `write` command. Making it fast completes all pending writes.
    """
    if len(arguments) != 2 or arguments[1] not in ("slow", "fast"):
        raise ScenarioError("disk <node> slow|fast")
    machine = world.up(arguments[0])
    machine.slow_disk = arguments[1] == "slow"
    machine.write_slowly(len(machine.unwritten) if arguments[1] == "fast" else 0)


@command
def write(world: World, arguments: list[str]) -> None:
    """write n1 [2]

    Make this many of the node's pending writes durable (default: all).
    """
    named, count = last_number(arguments)
    machine = world.up(one(world, named))
    waiting = len(machine.unwritten)
    if not waiting:
        raise ScenarioError(f"{machine.name} has nothing to write")
    machine.write_slowly(min(count or waiting, waiting))


@command
def crash(world: World, arguments: list[str]) -> None:
    """crash n1

    Stop the node, discarding everything that is not on its disk.
    """
    world.up(one(world, arguments)).crash()


@command
def restart(world: World, arguments: list[str]) -> None:
    """restart n1

    Start the node from its disk, crashing it first if it is running.
    """
    machine = world[one(world, arguments)]
    machine.crash()
    machine.start()


@command
def lose(world: World, arguments: list[str]) -> None:
    """lose n1 5

    Stop the node, and remove this entry and all later entries from its disk and its state machine,
    as if an old backup had been restored.
    """
    named, first = last_number(arguments)
    machine = world[one(world, named)]
    begins = machine.disk.first_index
    if first is None or not begins <= first <= machine.disk.last_index:
        raise ScenarioError("lose <node> <the first entry to be lost>")
    machine.crash()
    del machine.disk._entries[first - begins :]
    del machine.applied[first - 1 :]
