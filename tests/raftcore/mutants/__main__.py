"""Checks that the tests detect every mutant: `python -m tests.raftcore.mutants --help`."""

from __future__ import annotations

import argparse
import sys

from tests.raftcore.mutants.catalogue import MUTANTS
from tests.raftcore.mutants.mutant import Mutant
from tests.raftcore.mutants.runner import SEEDS, failing_tests, first_detection, simulate


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.raftcore.mutants",
        description="Put classic mistakes back, one at a time, and see what notices.",
    )
    parser.add_argument(
        "part", nargs="*", help="parts of names, or numbers of `MISTAKES`; else all"
    )
    parser.add_argument("--seeds", type=int, default=SEEDS, help="of the simulator (%(default)s)")
    parser.add_argument(
        "--count",
        action="store_true",
        help="count all tests and seeds that detect each mutant, which takes minutes for each",
    )
    chosen = parser.parse_args(arguments)
    mutants = [mutant for mutant in MUTANTS if _fits(mutant, chosen.part)]
    if failure := _failure_without_mutation(mutants, chosen.seeds):
        parser.error(f"{failure} fails without any mistake: nothing can be learnt")
    examine = _count_detections if chosen.count else _show_first_detection
    unnoticed = []
    for mutant in mutants:
        _tell(f"{mutant.item or '-':>2}  {mutant.name}")
        if not examine(mutant, chosen.seeds):
            unnoticed.append(mutant.name)
    items = {mutant.item for mutant in mutants} - {0}
    _tell(f"\n{len(mutants)} edits for {len(items)} known mistakes, {len(unnoticed)} not noticed")
    for name in unnoticed:
        _tell(f"  NOT NOTICED: {name}")
    return 1 if unnoticed else 0


def _fits(mutant: Mutant, parts: list[str]) -> bool:
    return not parts or any(part in mutant.name or part == str(mutant.item) for part in parts)


def _failure_without_mutation(mutants: list[Mutant], seeds: int) -> str | None:
    """Return a test or seed that would wrongly count as detecting one of these mutants."""
    files = sorted({file for mutant in mutants for file in mutant.tests})
    by_simulator = Mutant(0, "none", ())
    by_tests = Mutant(0, "none", (), tuple(files))
    return first_detection(by_simulator, seeds) or (
        first_detection(by_tests, seeds) if files else None
    )


def _show_first_detection(mutant: Mutant, seeds: int) -> bool:
    detection = first_detection(mutant, seeds)
    _tell(f"      {_short(detection or 'NOT NOTICED')}")
    return detection is not None


def _count_detections(mutant: Mutant, seeds: int) -> bool:
    """Print the tests and seeds that detect the mutant, and return whether there are any."""
    tests = failing_tests(mutant, first_only=False)
    if tests:
        _tell(f"      tests: {len(tests)}, first {tests[0]}")
    failures = simulate(mutant, seeds, first_only=False).failures
    if failures:
        seed, cause = failures[0]
        _tell(f"      seeds: {len(failures)} of {seeds}, first {seed}: {_short(cause)}")
    return bool(tests or failures)


def _short(cause: str) -> str:
    line = cause.split("\n", maxsplit=1)[0]
    return line if len(line) <= 90 else f"{line[:87]}..."


def _tell(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
