"""Cut the power of three nodes at random during writes, and check the nodes after each cut."""

from __future__ import annotations

import argparse
import os
import shutil
import sqlite3
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path
from random import Random

from tests import ROOT
from tests.support.harness import applied_index
from tests.system.power_cuts.site import Site
from tests.system.power_cuts.steps import COMPACTION, LOG_APPEND

SCOPES = ("a follower", "the leader", "a majority", "all machines")
MOMENTS = ("during writes", "before a log sync", "during compaction", "twice, during recovery")
LOSSES = ("all unsynced data lost", "some unsynced data lost")


class Run:
    """A series of power cuts on one site, and its statistics."""

    def __init__(self, site: Site, seed: int) -> None:
        self._site = site
        self._random = Random(seed)
        self._counts: Counter[str] = Counter()
        self._recovery_times: list[float] = []
        self._reboots = 0
        self._reboots_with_loss = 0

    def cut_and_check(self, number: int) -> None:
        site = self._site
        # Each cut has its own random generator, because how many numbers it draws depends on
        # timing.
        random = Random(self._random.random())
        scope = random.choice(SCOPES)
        moment = random.choice(MOMENTS)
        loss = random.choice(LOSSES)
        writeback = random if loss == "some unsynced data lost" else None
        self._counts.update([scope, moment, loss])
        names = self._choose_machines(scope, random)
        print(f"Cut {number}: {scope} ({', '.join(names)}), {moment}, {loss}", flush=True)

        site.write(count=random.randint(1, 20))
        if moment == "before a log sync":
            self._run_to(names[0], LOG_APPEND, random.randrange(10))
        elif moment == "during compaction":
            self._run_to(names[0], COMPACTION, random.randrange(2))
        self._cut(names, writeback)
        if moment == "twice, during recovery":
            self._run_to(names[0], ".", random.randrange(15))
            site.cut(*names, writeback=writeback)

        booted_at = time.monotonic()
        site.restart()
        site.write(count=1)
        self._recovery_times.append(time.monotonic() - booted_at)
        site.assert_intact()

    def report(self) -> None:
        times = self._recovery_times
        print(f"\nThe nodes recovered by themselves from all {len(times)} power cuts.")
        for labels in (SCOPES, MOMENTS, LOSSES):
            print("  " + "; ".join(f"{label}: {self._counts[label]}" for label in labels))
        print(f"Acknowledged writes: {len(self._site.acknowledged()):,}, of which none was lost.")
        print(
            f"Databases that lost commits and had to reapply them: {self._reboots_with_loss} "
            f"of {self._reboots}."
        )
        print(
            f"Time from boot until every machine had written: median "
            f"{statistics.median(times):.1f} s, maximum {max(times):.1f} s."
        )

    def _choose_machines(self, scope: str, random: Random) -> list[str]:
        site = self._site
        if scope == "a follower":
            return [random.choice(site.followers())]
        if scope == "the leader":
            return [site.leader()]
        return random.sample(site.names, 2 if scope == "a majority" else 3)

    def _run_to(self, name: str, pattern: str, skip: int) -> None:
        point = self._site.break_at(name, pattern, skip)
        self._site.restart()
        self._site.write(count=0)
        self._site.run_to(point)

    def _cut(self, names: list[str], writeback: Random | None) -> None:
        site = self._site
        indexes = {name: applied_index(site.database(name)) for name in names}
        site.cut(*names, writeback=writeback)
        for name, index in indexes.items():
            self._reboots += 1
            if _surviving_index(site.database(name)) < index:
                self._reboots_with_loss += 1


def _surviving_index(database: Path) -> int:
    """Read the applied index from a copy of the database, to leave the node's files unchanged."""
    with tempfile.TemporaryDirectory() as directory:
        for path in database.parent.glob(f"{database.name}*"):
            shutil.copy(path, directory)
        try:
            return applied_index(Path(directory, database.name))
        except sqlite3.OperationalError:
            return 0  # A new database can lose all of its tables.


def main() -> None:
    parser = argparse.ArgumentParser(prog="make power-cuts", description=__doc__)
    parser.add_argument("--cuts", type=int, default=100, help="the number of power cuts")
    parser.add_argument("--seed", type=int, default=1, help="selects the sequence of power cuts")
    options = parser.parse_args()
    if options.cuts < 1:
        parser.error("--cuts must be at least 1.")
    if os.geteuid():
        parser.error("Run this command as root, because it mounts disk images.")

    with tempfile.TemporaryDirectory() as directory, Site(Path(directory)) as site:
        run = Run(site, options.seed)
        try:
            site.start_and_migrate()
            for number in range(1, options.cuts + 1):
                run.cut_and_check(number)
        finally:
            logs = ROOT / "artifacts" / "logs" / f"power-cuts-{options.seed}"
            shutil.copytree(site.directory / "logs", logs, dirs_exist_ok=True)
            print(f"The logs are in {logs}.")
        run.report()


if __name__ == "__main__":
    main()
