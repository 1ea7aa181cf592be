"""Cut the power of nodes or kill them at random during writes, and check them after each fault."""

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
from tests.system.power_cuts.heavy.kinds import KINDS, Kind
from tests.system.power_cuts.heavy.site import HeavySite
from tests.system.power_cuts.site import surviving_index
from tests.system.power_cuts.steps import COMPACTION, LOG_APPEND

KILL = "a kill"
PARTIAL_CUT = "a cut that loses some unsynced data"
FAULTS = (KILL, "a cut that loses all unsynced data", PARTIAL_CUT)
MEMBER_SCOPES = ("a follower", "the leader", "a majority", "all machines")
MOMENTS = (
    "during writes",
    "during heavy work",
    "before a log sync",
    "during compaction",
    "after compaction",
    "twice, during recovery",
)
READERS = ("no readers", "readers that have ended", "readers that are open")
JOBS_MAX = 3
"""The maximum number of completed jobs of heavy work before each fault."""


class Run:
    """A series of power cuts and kills on one site, and its statistics."""

    def __init__(self, site: HeavySite, seed: int) -> None:
        self._site = site
        self._random = Random(seed)
        self._counts: Counter[str] = Counter()
        self._recovery_times: list[float] = []
        self._reboots = 0
        self._reboots_with_loss = 0

    def fail_and_check(self, number: int) -> None:
        site = self._site
        # Each fault has its own random generator, because how many numbers it draws depends on
        # timing.
        random = Random(self._random.random())
        fault = random.choice(FAULTS)
        scope = random.choice(self._scopes())
        moment = random.choice(MOMENTS)
        # An open reader prevents compaction.
        readers = random.choice(READERS[:-1] if "compaction" in moment else READERS)
        self._counts.update([fault, scope, moment, readers])
        print(f"Fault {number}: {fault}, {scope}, {moment}, {readers}", flush=True)

        self._work(readers, random)
        names = self._choose_machines(scope, random)
        self._run_to_moment(moment, names[0], random)
        indexes = site.applied_indexes(*names)
        self._fail(fault, names, random)
        self._count_losses(indexes)
        if moment == "twice, during recovery":
            self._run_to(names[0], ".", random.randrange(15))
            self._fail(fault, names, random)

        booted_at = time.monotonic()
        site.restart()
        site.write(count=1)
        self._recovery_times.append(time.monotonic() - booted_at)
        site.assert_intact()
        site.end_reading()

    def report(self) -> None:
        times = self._recovery_times
        print(
            f"\nWith SQLite {sqlite3.sqlite_version}, the nodes recovered by themselves from all "
            f"{len(times)} faults."
        )
        for labels in (FAULTS, self._scopes(), MOMENTS, READERS, [kind.name for kind in KINDS]):
            print("  " + "; ".join(f"{label}: {self._counts[label]}" for label in labels))
        acknowledged = sum(len(self._site.acknowledged(alias)) for alias in self._site.databases)
        print(f"Acknowledged writes: {acknowledged:,}, of which none was lost.")
        print(
            f"Databases that lost commits and had to reapply them: {self._reboots_with_loss} "
            f"of {self._reboots}."
        )
        print(
            f"Time from boot until every machine had written: median "
            f"{statistics.median(times):.1f} s, maximum {max(times):.1f} s."
        )

    def _scopes(self) -> list[str]:
        """Return the scopes that this site has the machines for."""
        scopes = MEMBER_SCOPES if len(self._site.names) > 1 else ["the leader"]
        return [*scopes, "a replica"] if self._site.replicas else [*scopes]

    def _work(self, readers: str, random: Random) -> None:
        """Do heavy work between small writes."""
        site = self._site
        if readers != "no readers":
            site.begin_reading()
        site.write(count=1)
        for _ in range(random.randint(1, JOBS_MAX)):
            site.work(*self._choose_job(random))
        site.write(count=random.randint(1, 20))
        site.assert_readers_are_behind()
        if readers == "readers that have ended":
            site.end_reading()

    def _choose_job(self, random: Random) -> tuple[Kind, str, str]:
        kind = random.choice(KINDS)
        name = random.choice(self._site.machines)
        alias = random.choice(list(self._site.databases))
        self._counts[kind.name] += 1
        print(f"  {kind.name} on {name}, in the database {alias}", flush=True)
        return kind, name, alias

    def _choose_machines(self, scope: str, random: Random) -> list[str]:
        site = self._site
        if scope == "a follower":
            return [random.choice(site.followers())]
        if scope == "the leader":
            return [site.leader()]
        if scope == "a replica":
            return [random.choice(list(site.replicas))]
        if scope == "a majority":
            return random.sample(site.names, 2)
        return [*random.sample(site.names, len(site.names)), *site.replicas]

    def _run_to_moment(self, moment: str, name: str, random: Random) -> None:
        if moment == "during heavy work":
            self._site.begin_work(*self._choose_job(random))
        elif moment == "after compaction":
            self._site.await_compaction()
        elif name in self._site.replicas:
            return  # A replica has no Raft log.
        elif moment == "before a log sync":
            self._run_to(name, LOG_APPEND, random.randrange(10))
        elif moment == "during compaction":
            self._run_to(name, COMPACTION, random.randrange(2))

    def _run_to(self, name: str, pattern: str, skip: int) -> None:
        point = self._site.break_at(name, pattern, skip)
        self._site.restart()
        self._site.write(count=0)
        self._site.run_to(point)

    def _fail(self, fault: str, names: list[str], random: Random) -> None:
        if fault == KILL:
            self._site.kill_all_processes(*names)
        else:
            self._site.cut(*names, writeback=random if fault == PARTIAL_CUT else None)

    def _count_losses(self, indexes: dict[Path, int]) -> None:
        for path, index in indexes.items():
            self._reboots += 1
            if surviving_index(path) < index:
                self._reboots_with_loss += 1


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make power-cuts", description=__doc__)
    parser.add_argument("--cuts", type=int, default=100, help="the number of cuts and kills")
    parser.add_argument("--seed", type=int, default=1, help="selects the work and the faults")
    parser.add_argument(
        "--nodes", type=int, choices=[1, 3], default=3, help="the number of members"
    )
    parser.add_argument("--replica", action="store_true", help="add a replica")
    parser.add_argument("--second-database", action="store_true", help="add a database")
    parser.add_argument(
        "--full-size",
        action="store_true",
        help="use production's page cache, and heavy work that is large enough to outgrow it",
    )
    options = parser.parse_args()
    if options.cuts < 1:
        parser.error("--cuts must be at least 1.")
    if os.geteuid():
        parser.error("Run this command as root, because it mounts disk images.")
    return options


def main() -> None:
    options = _parse_options()
    with (
        tempfile.TemporaryDirectory() as directory,
        HeavySite(
            Path(directory),
            options.nodes,
            full_size=options.full_size,
            extra_databases=["second"] if options.second_database else [],
        ) as site,
    ):
        run = Run(site, options.seed)
        try:
            site.start_and_migrate()
            if options.replica:
                site.add_replica("r1", "n1")
                site.assert_intact()
            for number in range(1, options.cuts + 1):
                run.fail_and_check(number)
        finally:
            logs = ROOT / "artifacts" / "logs" / f"power-cuts-{options.seed}"
            shutil.copytree(site.directory / "logs", logs, dirs_exist_ok=True)
            print(f"The logs are in {logs}.")
        run.report()


if __name__ == "__main__":
    main()
