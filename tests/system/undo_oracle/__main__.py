"""Check the undo with many seeds: `python -m tests.system.undo_oracle`."""

import argparse
import json
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.system.undo_oracle.runner import Case, Oracle


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.system.undo_oracle", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="the number of seeds")
    parser.add_argument("--reduce", action="store_true", help="print each failure's smallest case")
    parser.add_argument("--case", type=Path, help="check a file with a case that --reduce printed")
    options = parser.parse_args()
    with TemporaryDirectory() as directory, closing(Oracle(Path(directory))) as oracle:
        if options.case:
            cases = [(options.case, Case.parse(*json.loads(options.case.read_text())))]
        else:
            seeds = range(options.seed, options.seed + options.count)
            cases = ((f"Seed {seed}", oracle.stock.generate(seed)) for seed in seeds)
        failures = sum(fails(oracle, *named, reduces=options.reduce) for named in cases)
    counts = ", ".join(f"{name}: {count}" for name, count in sorted(oracle.counts.items()))
    tell(f"Failures: {failures}. Undos that passed: {counts}.")
    return int(failures > 0)


def fails(oracle, name, case, *, reduces):
    fault = oracle.check(case)
    if fault:
        tell(f"{name}: {fault}\n")
    if fault and reduces:
        case = oracle.reduce(case)
        steps = ",\n  ".join(map(json.dumps, case.steps))
        tell(f"[[{steps}],\n {json.dumps(case[1:])[1:]}\n{oracle.check(case)}\n")
    return bool(fault)


def tell(text):
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
