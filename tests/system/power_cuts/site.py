"""A cluster under write load, and the checks that must pass after every power cut."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from raftdjango.formats.archive import open_archive
from tests.support.harness import Process, Worker, applied_index
from tests.support.harness.cluster import REPORT_POLL_S
from tests.support.harness.databases import recovered
from tests.support.waiting import wait_until
from tests.system.power_cuts.boot import enter
from tests.system.power_cuts.cluster import PowerCluster
from tests.system.power_cuts.syncs import Breakpoint, SyncMonitor, intercept

ARCHIVE = "archive"
"""The name of the file server that stores the archive."""
SIGNS_OF_CORRUPTION = re.compile(
    r"^Traceback|^.*\b(healed|corrupt|diverged|truncated|malformed|another program)\b.*",
    re.MULTILINE | re.IGNORECASE,
)


class LostWrites(AssertionError):
    """A database is missing writes that were acknowledged."""


class Site(PowerCluster):
    """A `PowerCluster` whose syncs are intercepted, and which records its acknowledged writes."""

    DJANGO_SETTINGS = "tests.system.power_cuts.settings"

    def __init__(
        self, directory: Path, size: int = 3, *, extra_databases: Sequence[str] = (), **options: Any
    ) -> None:
        self.syncs: dict[str, SyncMonitor] = {}
        self._writers: dict[tuple[str, str], Worker] = {}
        self._pause_file = directory / "pause"
        super().__init__(
            directory,
            size,
            django_settings=self.DJANGO_SETTINGS,
            COMMIT_TIMEOUT_S=60,
            **options,
        )
        self.files += [f"{alias}.sqlite3" for alias in extra_databases]

    def close(self) -> None:
        super().close()
        for monitor in self.syncs.values():
            monitor.close()

    def environment(self, name: str) -> dict[str, str]:
        _, *extra = self.databases
        return super().environment(name) | {"EXTRA_DATABASES": " ".join(extra)}

    def add_archive(self) -> None:
        """Add the machine `ARCHIVE`, whose power can be cut only together with all members."""
        self._create_machine(ARCHIVE)
        self.settings["ARCHIVE"] = str(self.directory / ARCHIVE)

    def start_and_migrate(self) -> None:
        super().start_and_migrate()
        _, *extra = self.databases
        for alias in extra:
            self.run("n1", "migrate", "--run-syncdb", "--skip-checks", "--database", alias)

    def run(self, name: str, *arguments: str) -> None:
        """Run a management command, and assert that it succeeds."""
        done = self.manage(name, *arguments)
        assert done.returncode == 0, done.stdout + done.stderr

    def begin_raftctl(self, name: str, *arguments: str) -> Process:
        """Start `raftctl` without waiting for it."""
        command = ["django", "raftctl", *arguments, "--timeout=60"]
        return self.spawn(name, command, log="raftctl.log")

    def break_at(self, name: str, pattern: str, skip: int = 0) -> Breakpoint:
        """Set a breakpoint on a machine. The next power cut on that machine removes it."""
        point = Breakpoint(pattern, skip)
        self.syncs[name].breakpoint = point
        return point

    def run_to(self, point: Breakpoint, is_done: Callable[[], object] = lambda: False) -> bool:
        """Wait until a breakpoint is reached or `is_done()`. Return whether it was reached."""

        def has_stopped() -> object:
            self.assert_running()
            return point.reached_at or is_done()

        wait_until(has_stopped, f"a sync of {point.pattern}")
        return point.reached_at is not None

    def stop(self, name: str) -> int:
        exit_status = super().stop(name)
        del self.nodes[name]
        return exit_status

    def kill_all_processes(self, *names: str) -> None:
        """Kill the processes, and assert that SQLite's recovery keeps every commit.

        The Raft log would hide such a loss, unless it happened to have been compacted.
        """
        indexes = self.applied_indexes(*names)
        super().kill_all_processes(*names)
        for path, index in indexes.items():
            if (surviving := surviving_index(path)) < index:
                raise LostWrites(f"A kill has set {path} back from entry {index} to {surviving}.")

    def applied_indexes(self, *names: str) -> dict[Path, int]:
        """Return the applied index of each database file on these machines, or on all."""
        paths = [
            self.directory / name / file for name in names or self.machines for file in self.files
        ]
        return {path: applied_index(path) for path in paths}

    def await_compaction(self) -> None:
        """Wait until the members have discarded every entry that they have applied so far.

        The databases then have the only copies of those writes. The site must be writing, and must
        have no long readers.
        """
        for name in self.names:
            for alias, file in self.databases.items():
                index = applied_index(self.directory / name / file)
                wait_until(
                    partial(self._has_discarded, name, alias, index),
                    f"a compaction on {name}",
                    pause_s_min=REPORT_POLL_S,
                )

    def _has_discarded(self, name: str, alias: str, index: int) -> bool:
        return self.status(name, alias).get("log_first_index", 0) > index

    def restart(self) -> None:
        """Start the raftnodes that were killed or have lost power, as systemd would."""
        for name in self.machines:
            if name not in self.nodes:
                self.start(name)

    def _create_machine(self, name: str) -> None:
        super()._create_machine(name)
        if name not in self.syncs:
            self.syncs[name] = SyncMonitor()

    def _process_setup(self, name: str) -> Callable[[], object]:
        return partial(_enter_and_intercept, self.boots[name].init_pid, self.syncs[name].address)

    def _kill_processes(self, name: str) -> None:
        super()._kill_processes(name)
        self.nodes.pop(name, None)
        self.syncs[name].breakpoint = None

    # Generating writes

    def write(self, *names: str, count: int = 4) -> None:
        """Write to every database on these machines, or on all, until they lose power.

        Return when each writer has had `count` more writes acknowledged.
        """
        targets = {}
        for name in names or self.machines:
            for alias in self.databases:
                targets[name, alias] = len(self._receipts(name, alias)) + count
                self._start_writer(name, alias)
        for (name, alias), target in targets.items():
            wait_until(partial(self._has_written, name, alias, target), f"writes on {name}")

    def stop_writing(self) -> None:
        """Kill the writers, and wait until all nodes have applied every committed write."""
        self.dismiss_workers()
        self.settle(*self.machines)

    def acknowledged(self, alias: str = "default") -> set[str]:
        """Return the names of the items whose creation was acknowledged on any machine."""
        return {item for name in self.machines for item in self._receipts(name, alias)}

    def _start_writer(self, name: str, alias: str) -> None:
        if self._writers.get((name, alias)) not in self.workers:
            self._writers[name, alias] = self.worker(name).begin(
                "write_forever", alias, str(self._receipts_path(name, alias)), str(self._pause_file)
            )

    def _has_written(self, name: str, alias: str, target: int) -> bool:
        self.assert_running()
        writer = self._writers[name, alias]
        if writer.has_answered:
            writer.result()  # This raises the exception that stopped the writer.
        return len(self._receipts(name, alias)) >= target

    def _receipts_path(self, name: str, alias: str) -> Path:
        return self.log_path(name, f"{alias}.receipts")

    def _receipts(self, name: str, alias: str) -> list[str]:
        path = self._receipts_path(name, alias)
        # The last line is empty, or is still being written.
        return path.read_text().split("\n")[:-1] if path.exists() else []

    @contextmanager
    def _paused_writers(self) -> Iterator[None]:
        self._pause_file.touch()
        try:
            yield
        finally:
            self._pause_file.unlink()

    # Checking the site

    def assert_running(self) -> None:
        """Assert that no raftnode has exited by itself."""
        for name, process in self.nodes.items():
            assert process.poll() is None, f"{name} has exited:\n{self.log_of(name)[-2000:]}"

    def status(self, name: str, alias: str = "default") -> dict[str, Any]:
        self.assert_running()  # Otherwise the caller would wait for a node that cannot start.
        return super().status(name, alias)

    def is_ready(self) -> bool:
        return all(
            self.status(name, alias).get("ready")
            for name in self.machines
            for alias in self.databases
        )

    def assert_recovers(self) -> None:
        """Restart the raftnodes, and assert that the site is intact and accepts writes again."""
        self.restart()
        self.write()
        self.assert_intact()

    def assert_intact(self) -> None:
        """Assert that the nodes are in service and identical, and that none had to heal."""
        with self._paused_writers():
            acknowledged = {alias: self.acknowledged(alias) for alias in self.databases}
            wait_until(self.is_ready, "all nodes to be ready")
            self.settle(*self.machines)
            self.assert_equal(*self.machines)
            for name in self.machines:
                for alias, file in self.databases.items():
                    check_database(self.directory / name / file, acknowledged[alias])
                # A snapshot from another node would hide the effects of a missing sync.
                sign = SIGNS_OF_CORRUPTION.search(self._unexplained_log(name))
                assert not sign, f"{name} has logged: {sign[0]}"

    def _unexplained_log(self, name: str) -> str:
        """Return a machine's log, without the warnings that the test's own work may cause."""
        return self.log_of(name)

    def assert_archived(self) -> None:
        """Assert that the archive has no gap, and that it can restore every acknowledged write."""
        with self._paused_writers():
            for alias, file in self.databases.items():
                acknowledged = self.acknowledged(alias)
                self.settle(*self.machines)
                index = applied_index(self.directory / "n1" / file)
                wait_until(
                    partial(self._is_archived, alias, index), f"entry {index} in the archive"
                )
                backup = self.directory / f"archived-{file}"
                self.raftctl("n1", "backup", str(backup), "--as-of=latest", f"--database={alias}")
                check_database(backup, acknowledged)

    def _is_archived(self, alias: str, index: int) -> bool:
        timelines = open_archive(alias, self.directory / ARCHIVE).timelines()
        spans = [span for timeline in timelines for span in timeline.spans()]
        return len(spans) == 1 and spans[0].last >= index


def check_database(path: Path, acknowledged: set[str]) -> None:
    """Assert that a file is intact, has these items, and has no partial or repeated transaction."""
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        database.execute("BEGIN")
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)], path
        items = {}
        balance = 0
        if database.execute("PRAGMA table_info(project_item)").fetchall():
            items = dict(database.execute("SELECT name, value FROM project_item"))
            (balance,) = database.execute("SELECT total(balance) FROM project_account").fetchone()
    if lost := acknowledged - items.keys():
        raise LostWrites(f"{path} has lost {len(lost)} of {len(acknowledged)} acknowledged writes.")
    assert balance == sum(items.values()), f"{path} has a partial or repeated transaction."


def surviving_index(path: Path) -> int:
    """Return the applied index that a database will have after SQLite's recovery."""
    with recovered(path) as database:
        try:
            return database.execute("SELECT applied_index FROM raftdjango_state").fetchall()[0][0]
        except sqlite3.OperationalError:
            return 0  # A new database can lose all of its tables.


def _enter_and_intercept(init_pid: int, monitor_address: str) -> None:
    intercept(monitor_address)
    enter(init_pid)
