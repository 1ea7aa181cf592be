"""The command registry, and helpers that parse arguments.

Each command is a function whose docstring is its help text: first the syntax, then the effect.
"""

from __future__ import annotations

from collections.abc import Callable

from raftcore import NotLeader, RaftError
from tests.raftcore.scenarios.world import ScenarioError, World

Command = Callable[[World, list[str]], None]
COMMANDS: dict[str, Command] = {}


def command(function: Command) -> Command:
    """Register a function as a command under its own name."""
    COMMANDS[function.__name__.rstrip("_").replace("_", "-")] = function
    return function


def one(world: World, arguments: list[str]) -> str:
    if len(arguments) != 1:
        raise ScenarioError(f"one node is needed, not {' '.join(arguments) or 'none'}")
    world[arguments[0]]
    return arguments[0]


def some(world: World, arguments: list[str]) -> list[str]:
    """Return the named nodes, or all nodes if none is named."""
    for name in arguments:
        world[name]
    return arguments or list(world.machines)


def number(text: str) -> int:
    if not text.isdigit():
        raise ScenarioError(f"{text} is not a number")
    return int(text)


def last_number(arguments: list[str]) -> tuple[list[str], int | None]:
    if arguments and arguments[-1].isdigit():
        return arguments[:-1], int(arguments[-1])
    return arguments, None


def options(arguments: list[str], known: set[str]) -> tuple[list[str], dict[str, str]]:
    """Split the arguments into plain words and name=value options."""
    plain = [word for word in arguments if "=" not in word]
    pairs = dict(word.split("=", 1) for word in arguments if "=" in word)
    if unknown := set(pairs) - known:
        raise ScenarioError(f"no option {' '.join(sorted(unknown))}")
    return plain, pairs


def ask(world: World, name: str, action: Callable[..., object]) -> None:
    """Call a node's core. If the core rejects the request, record that in the output."""
    machine = world.up(name)
    try:
        machine.call(action)
    except NotLeader as rejection:
        leader = rejection.leader or "unknown"
        world.say(f"{name} refuses: not the leader, that is {leader}")
    except RaftError as rejection:
        world.say(f"{name} refuses: {rejection}")
