"""Compare a new three-node cluster with stock SQLite: `python -m tests.system.oracle`."""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import sys
import tempfile
import time
from contextlib import closing
from itertools import cycle
from pathlib import Path

from tests.support.harness import Worker, releases
from tests.system.oracle.mistakes import MISTAKES
from tests.system.oracle.runner import KINDS, Run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.oracle", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--round-seconds", type=float, default=4)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--clients", type=int, default=6, help="of all nodes together")
    parser.add_argument("--threads", type=int, default=1, help="of each client")
    parser.add_argument("--replicas", action="store_true", help="put the clients on replicas")
    parser.add_argument(
        "--previous-release",
        choices=releases.SUPPORTED,
        help="run it on one node and half of the clients",
    )
    parser.add_argument(
        "--modes", nargs="+", choices=["IMMEDIATE", "unset", "KEEP_LOCK", "DEFERRED", "mixed"]
    )
    parser.add_argument("--faults", nargs="+", choices=["none", "yields", "lock", "kill"])
    parser.add_argument("--mistake", choices=MISTAKES, default="", help="plant it in the workers")
    parser.add_argument("--judge", type=Path, help="only recheck an earlier round's directory")
    options = parser.parse_args()
    if options.judge:
        return judge_again(options.judge.absolute())
    kinds = [
        (mode, faults)
        for mode, faults in KINDS
        if (not options.modes or (mode or "unset") in options.modes)
        and (not options.faults or faults in options.faults)
    ]
    directory = Path(tempfile.mkdtemp(prefix="oracle-"))
    until = time.monotonic() + options.seconds
    tell(f"seed {options.seed}, in {directory}")
    with closing(
        Run(
            directory,
            options.seed,
            options.clients,
            on_replicas=options.replicas,
            previous_release=options.previous_release,
        )
    ) as run:
        run.start()
        for number, (mode, faults) in enumerate(cycle(kinds), 1):
            wrong = run.play(mode, faults, options.round_seconds, options.mistake, options.threads)
            tell(
                f"round {number}: {mode or 'unset'}, {faults}; {run.counts['committed']} commits so far"
            )
            if wrong or time.monotonic() > until:
                break
    tell(", ".join(f"{name}: {count}" for name, count in sorted(run.counts.items())), *wrong)
    if wrong:
        tell(
            f"Judge it again: python -m tests.system.oracle --judge {directory}/{options.seed}-{number}"
        )
    else:
        shutil.rmtree(directory)
        tell("Every answer and every row is that of stock SQLite.")
    return int(bool(wrong))


def judge_again(directory: Path) -> int:
    _, conditions, own_keys, _ = json.loads((directory / "round.json").read_text())
    stock = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.system.oracle.settings"}
    with closing(Worker(stock, directory / "judge.log")) as judge:
        wrong = judge.call("judge", str(directory), conditions, own_keys, os.devnull)
    tell(*wrong)
    return int(bool(wrong))


def tell(*lines: str) -> None:
    sys.stdout.writelines(line + "\n" for line in lines)
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
