"""Commands that deliver, drop and show messages."""

from __future__ import annotations

from collections.abc import Callable

from tests.raftcore.scenarios import words
from tests.raftcore.scenarios.commands.language import command, last_number, some
from tests.raftcore.scenarios.world import ScenarioError, Transit, World


def _fitting(world: World, arguments: list[str]) -> tuple[Callable[[Transit], bool], int | None]:
    kinds, count = last_number(arguments)
    arrows = [word for word in kinds if "->" in word]
    kinds = [word for word in kinds if "->" not in word]
    if len(arrows) > 1 or len(kinds) > 1:
        raise ScenarioError("at most one arrow, one kind of message and one number")
    sender, to = arrows[0].split("->") if arrows else ("", "")
    for name in filter(None, (sender, to)):
        if not name.startswith("n"):
            raise ScenarioError(f"{name} is no node")

    def fits(transit: Transit) -> bool:
        return (
            sender in ("", transit.sender)
            and to in ("", transit.to)
            and (not kinds or type(transit.message).__name__ == kinds[0])
        )

    return fits, count


@command
def deliver(world: World, arguments: list[str]) -> None:
    """deliver [n1->n2] [AppendEntries] [3]

    Deliver the messages in flight, optionally limited by route, type and count. Either side of the
    arrow may be omitted.
    """
    taken = world.take(*_fitting(world, arguments))
    for transit in taken:
        world.deliver(transit)
    if not taken:
        world.say("nothing is on its way")


@command
def drop(world: World, arguments: list[str]) -> None:
    """drop [n1->n2] [AppendEntries] [3]

    Drop messages in flight, selected as for `deliver`.
    """
    taken = world.take(*_fitting(world, arguments))
    for transit in taken:
        world.say(f"lost: {transit.sender} -> {transit.to}  {words.brief(transit.message)}")
    if not taken:
        world.say("nothing is on its way")


@command
def repeat(world: World, arguments: list[str]) -> None:
    """repeat [n1->n2] [AppendEntries] [3]

    Duplicate messages in flight, selected as for `deliver`. The duplicates arrive last.
    """
    fits, count = _fitting(world, arguments)
    world.network += [transit for transit in world.network if fits(transit)][:count]


@command
def delay(world: World, arguments: list[str]) -> None:
    """delay [n1->n2] [AppendEntries] [3]

    Move messages in flight, selected as for `deliver`, to the end of the queue.
    """
    world.network += world.take(*_fitting(world, arguments))


@command
def network(world: World, arguments: list[str]) -> None:
    """network

    Show the messages in flight.
    """
    for transit in world.network:
        world.say(f"{transit.sender} -> {transit.to}  {words.full(transit.message)}")
    if not world.network:
        world.say("nothing is on its way")


@command
def stabilize(world: World, arguments: list[str]) -> None:
    """stabilize [n1 n2]

    Deliver messages between these nodes (default: all) until none is in flight.
    """
    world.stabilize(set(some(world, arguments)))


@command
def cut(world: World, arguments: list[str]) -> None:
    """cut n1 [n2]

    Partition these nodes: messages to and from them are dropped.
    """
    if not arguments:
        raise ScenarioError("cut whom?")
    world.cut |= set(some(world, arguments))


@command
def heal(world: World, arguments: list[str]) -> None:
    """heal [n1]

    Reconnect these nodes (default: all).
    """
    world.cut -= set(some(world, arguments))
