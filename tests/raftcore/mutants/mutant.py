"""The definition of a mutant."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Mutant:
    """One deliberate bug. Each item of `edits` is (file, original text, replacement)."""

    item: int
    """The bug's number in `MISTAKES`, or 0 if no known library has shipped it."""
    name: str
    edits: tuple[tuple[str, str, str], ...]
    tests: tuple[str, ...] = ()
    """The test files that detect the mutant. If empty, the simulator must detect it."""


def tested(item: int, name: str, file: str, before: str, after: str, *tests: str) -> Mutant:
    """Return a mutant with a single edit, which the given test files detect."""
    return Mutant(item, name, ((file, before, after),), tests)
