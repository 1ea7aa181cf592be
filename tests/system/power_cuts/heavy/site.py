"""A site that does heavy work between its small writes, and knows what its tables must contain."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.harness import Worker, WorkerError, applied_index
from tests.support.waiting import wait_until
from tests.system.power_cuts.heavy.kinds import Kind
from tests.system.power_cuts.heavy.spills import MIGRATE, Spill, read_spills
from tests.system.power_cuts.site import Site

SMALL_ROWS = 600
FULL_ROWS = 45_000
"""Enough rows to outgrow production's page cache."""
OUTAGE_ERRORS = {"ClusterUnavailable", "CommandError", "CommitUncertain", "TransactionConflict"}
"""The errors that work may get if other machines fail in the middle of it."""


class Contents(NamedTuple):
    """A summary of the app's tables, which any part of any kind of work would change."""

    suppliers: int
    products: int
    prices: int
    total_cents: int
    columns_and_indexes: frozenset[str]

    def after(self, kind: Kind) -> Contents:
        """Return the contents that a kind of work must leave. It writes `prices` rows at once."""
        if kind.adds_products:
            return self._replace(products=self.products + self.prices)
        if kind.raises_prices:
            return self._replace(total_cents=self.total_cents + self.prices - 1)
        return self


class Job(NamedTuple):
    """Work that has begun, and that a fault may interrupt."""

    kind: Kind
    alias: str
    worker: Worker


class HeavySite(Site):
    """A `Site` that also runs one job of heavy work at a time, and any number of long readers."""

    DJANGO_SETTINGS = "tests.system.power_cuts.heavy.settings"

    def __init__(
        self, directory: Path, size: int = 3, *, full_size: bool = False, **options: Any
    ) -> None:
        super().__init__(directory, size, **options)
        self._full_size = full_size
        self._rows = FULL_ROWS if full_size else SMALL_ROWS
        self._expected: dict[str, Contents] = {}
        self._initial_downloads: dict[str, int] = {}
        self._job: Job | None = None
        self._job_workers: dict[str, Worker] = {}
        self._migrated: set[tuple[str, str]] = set()
        """The machine and alias of each migration that has begun."""
        self._readers: dict[Worker, tuple[str, int]] = {}
        """The alias of each long reader's database, and the number of items in its snapshot."""

    def environment(self, name: str) -> dict[str, str]:
        return super().environment(name) | {
            "FULL_SIZE": "yes" if self._full_size else "",
            "SPILLS_PREFIX": str(self.log_path(name, "")),
        }

    def start_and_migrate(self) -> None:
        super().start_and_migrate()
        for alias in self.databases:
            self._job_worker("n1").call("populate", alias, self._rows)
            self._expected[alias] = self._contents("n1", alias)
        self._initial_downloads = self._downloads()

    # Heavy work

    def work(self, kind: Kind, name: str = "n1", alias: str = "default") -> None:
        """Do heavy work on a machine, and assert that it spills and ends as its kind prescribes."""
        machines = [name] if kind.spill.operations == MIGRATE else self.machines
        counts = {machine: len(self.spills(machine, alias)) for machine in machines}
        error = _error_of(self._begin(kind, name, alias))
        _assert_ended_as_prescribed(kind, error)
        self._expected[alias] = self._expected[alias].after(kind)
        self._await_applied(alias, name)
        for machine, count in counts.items():
            spills = self.spills(machine, alias)[count:]
            assert kind.spill in spills, f"{kind.name} has caused only {spills} on {machine}."

    def begin_work(self, kind: Kind, name: str = "n1", alias: str = "default") -> None:
        """Begin heavy work, and return when the first of its transactions has spilled."""
        assert self._job is None
        count = len(self.spills(name, alias))
        worker = self._begin(kind, name, alias)
        self._job = Job(kind, alias, worker)
        wait_until(
            lambda: len(self.spills(name, alias)) > count or worker.has_answered,
            f"{kind.name} to spill",
        )

    def spills(self, name: str, alias: str) -> list[Spill]:
        return read_spills(self.log_path(name, f"{self.databases[alias]}.spills"))

    def _begin(self, kind: Kind, name: str, alias: str) -> Worker:
        if kind.migrates:
            self._migrated.add((name, alias))
        return self._job_worker(name).begin(kind.name, alias, self._rows)

    def _job_worker(self, name: str) -> Worker:
        if self._job_workers.get(name) not in self.workers:
            self._job_workers[name] = self.worker(name)
        return self._job_workers[name]

    def _await_applied(self, alias: str, source: str) -> None:
        """Wait until all machines have applied what `source` has applied so far."""
        file = self.databases[alias]
        index = applied_index(self.directory / source / file)
        paths = [self.directory / name / file for name in self.machines]
        wait_until(lambda: min(map(applied_index, paths)) >= index, f"entry {index} everywhere")

    # Long readers

    def begin_reading(self, *names: str) -> None:
        """Hold a snapshot of every database on these machines, or on all.

        Until the readers end, no checkpoint can finish, so the write-ahead logs cannot restart.
        """
        for name in names or self.machines:
            for alias in self.databases:
                reader = self.worker(name)
                reader.call("begin_reading", alias)
                self._readers[reader] = alias, reader.call("count_items", alias)

    def assert_readers_are_behind(self) -> None:
        """Assert that the running readers still hold their snapshots, in spite of later writes."""
        self.write(count=1)
        for reader, (alias, item_count) in self._readers.items():
            if reader in self.workers:
                assert reader.call("count_items", alias) == item_count

    def end_reading(self) -> None:
        for reader in self._readers.keys() & self.workers:
            self.dismiss_workers(reader)
        self._readers.clear()

    # Checking the site

    def assert_intact(self) -> None:
        """Also assert that acknowledged work is complete, and that rejected work has left nothing."""
        job = self._job
        self._job = None
        is_acknowledged = job is not None and self._await_acknowledgment(job)
        super().assert_intact()
        assert self._downloads() == self._initial_downloads, "A member has needed a snapshot."
        if job is not None:
            after = self._expected[job.alias].after(job.kind)
            # Work that was interrupted may have been committed, but only as a whole.
            if is_acknowledged or self._contents("n1", job.alias) == after:
                self._expected[job.alias] = after
        for name in self.machines:
            for alias, expected in self._expected.items():
                contents = self._contents(name, alias)
                assert contents == expected, f"{alias} on {name} has {contents}, not {expected}."

    def _unexplained_log(self, name: str) -> str:
        # A migration that spills restarts a fully copied write-ahead log. SQLite reports that to
        # the raftnode as it would a commit, and the comparison that follows logs any difference.
        log = self.log_of(name)
        for alias in self.databases:
            if (name, alias) in self._migrated:
                log = re.sub(rf"(?m)^.* Group {alias}: Another program has written .*$", "", log)
        return log

    def _downloads(self) -> dict[str, int]:
        """Count each member's snapshots. Replicas are exempt, because no log is kept for them."""
        return {name: self.log_of(name).count("Downloaded a snapshot") for name in self.names}

    def _await_acknowledgment(self, job: Job) -> bool:
        """Return whether a job has ended as usual, rather than because of a fault."""
        if job.worker not in self.workers:
            return False
        error = _error_of(job.worker)
        if error is not None and error.kind in OUTAGE_ERRORS:
            return False
        _assert_ended_as_prescribed(job.kind, error)
        return True

    def _contents(self, name: str, alias: str) -> Contents:
        path = self.directory / name / self.databases[alias]
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            (totals,) = database.execute(
                "SELECT (SELECT count(*) FROM heavy_supplier), (SELECT count(*) FROM heavy_product), "
                "count(*), sum(cents) FROM heavy_price"
            )
            names = database.execute(
                "SELECT name FROM sqlite_master WHERE tbl_name LIKE '%heavy%' "
                "UNION SELECT name FROM pragma_table_info('heavy_price')"
            )
            return Contents(*totals, frozenset(name for (name,) in names))


def _error_of(worker: Worker) -> WorkerError | None:
    """Wait for a worker's script, and return its error if it fails."""
    try:
        worker.result()
    except WorkerError as error:
        return error
    return None


def _assert_ended_as_prescribed(kind: Kind, error: WorkerError | None) -> None:
    if not kind.error:
        assert error is None, f"{kind.name} has failed: {error}"
        return
    assert error is not None, f"{kind.name} has succeeded."
    assert error.message.startswith(kind.error), f"{kind.name} has failed differently: {error}"
