"""The commands of the scenario language.

If a core rejects a command, the output says so. An invalid command raises `ScenarioError`.
"""

from __future__ import annotations

import itertools

# Importing each module registers its commands. The help lists them in this order.
from tests.raftcore.scenarios.commands import (  # isort: skip
    clusters,
    network,
    storage,
    snapshots,
    membership,
    looking,
)
from tests.raftcore.scenarios.commands.language import COMMANDS
from tests.raftcore.scenarios.world import ScenarioError, World

__all__ = [
    "COMMANDS",
    "clusters",
    "looking",
    "membership",
    "network",
    "run",
    "snapshots",
    "storage",
]


def run(world: World, line: str) -> list[str]:
    """Run one command and return its output lines."""
    world.lines = []
    word, *arguments = line.split()
    silent = word == "silently"
    if silent:
        if not arguments:
            raise ScenarioError("silently what?")
        word, *arguments = arguments
    if word not in COMMANDS:
        raise ScenarioError(f"no command {word}; there are {', '.join(sorted(COMMANDS))}")
    COMMANDS[word](world, arguments)
    world.collect()
    return [] if silent else _counted(world.lines)


def _counted(lines: list[str]) -> list[str]:
    """Collapse consecutive identical lines into one line with a count."""
    counted: list[str] = []
    runs = [(line, len(list(same))) for line, same in itertools.groupby(lines)]
    for (line, times), (after, _) in itertools.zip_longest(runs, runs[1:], fillvalue=("", 0)):
        if after.startswith("  ") and not line.startswith("  "):
            # The indented lines that follow belong to the last repetition, so keep them all.
            counted += [line] * times
        else:
            counted.append(line if times == 1 else f"{line}  ({times} times)")
    return counted
