"""Simulated application processes that use the real client and record their outcomes."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress

from raftdjango.backends.node_client import LockedOut, proposal_ids
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindInsert,
    Command,
    InsertStaged,
    Stage,
    Update,
    WriteSet,
    encode_command,
    row_digest,
)
from raftdjango.formats.entries.commands import STAGED_FORMAT_VERSION
from raftdjango.formats.sql.integrity import may_be_corruption
from tests.support.simulated_nodes.clockwork import Violation, sleep
from tests.support.simulated_nodes.transactions import (
    COUNTERS,
    NOTES,
    REQUEST_TIMEOUT_S,
    Transaction,
)

KEYS_APART = 1_000_000


class Promises:
    """The outcomes reported to all application processes, which the databases must match."""

    def __init__(self) -> None:
        self.version = 0
        """The current schema version."""
        self.written: set[str] = set()
        self.doubtful: dict[str, CommitUncertain] = {}
        self.rejected: set[str] = set()
        self.counted = 0
        """Increments that were acknowledged."""
        self.may_count = 0
        """Increments whose outcome is uncertain."""
        self.locked: dict[int, Transaction] = {}
        """The holder of each counter row's lock. Key 0 stands for the write lock."""


class Worker:
    """A simulated application process on one machine."""

    def __init__(self, world, machine, number: int) -> None:
        self._world = world
        self._machine = machine
        self._number = number
        self._made = 0
        self._rng = world.rng_of(f"worker {number}")
        self.client = SocketClient("default", settings=machine.settings, database=machine.database)

    def run(self) -> None:
        while not self._world.is_quiet:
            self.work()
            sleep(self._rng.expovariate(self._world.plan.rate))
        self.client.close()

    def work(self) -> None:
        """Perform one random operation."""
        plain = self._insert, self._insert, self._count, self._read
        try:
            self._rng.choice(plain + (self.transact,) * 3)()
        except LockedOut:
            self._world.coverage["a write without the lock was sent back"] += 1
        except ClusterUnavailable as error:
            self._world.on_failed_write(self._machine, error)
            self._world.coverage["a worker was rejected"] += 1
        except sqlite3.OperationalError:
            # The machine has a new disk, and no database yet.
            self._world.coverage["a worker found no database"] += 1
        except sqlite3.DatabaseError as error:
            if not (self._world.is_corrupt and may_be_corruption(error)):
                raise
            self._world.coverage["a worker met corruption"] += 1
            report_corruption(self._machine.settings.group_dir("default"))

    def write_blindly(self) -> None:
        """Insert a row, and ignore `LockedOut`."""
        with suppress(LockedOut):
            self._insert(may_stage=False)

    def transact(self) -> None:
        Transaction(self._world, self._machine, self, self._rng).run()

    def propose(self, body, proposal_id=b"", *, timeout_s=REQUEST_TIMEOUT_S, fail_if_locked=False):
        expires_at_ms = self.client.cluster_time_ms() + int(timeout_s * 1000)
        proposal_id = proposal_id or proposal_ids.next()
        command = encode_command(Command(proposal_id, expires_at_ms, body))
        return self.client.propose(
            proposal_id,
            command,
            timeout_s=timeout_s,
            fail_if_locked=fail_if_locked,
            wait_while_applying=self._world.has_slow_entries,
        )

    def next_key(self) -> int:
        self._made += 1
        return self._number * KEYS_APART + self._made

    def _insert(self, *, may_stage: bool = True) -> None:
        promises = self._world.promises
        cuts = self._machine.power_cuts
        key = self.next_key()
        text = f"{key} " + "x" * self._rng.choice((1, 10, 1000, 20_000))
        promises.rejected.add(text)
        version = promises.version
        insert = BlindInsert(NOTES, (0, 1), (key, text))
        may_stage &= self._world.seed % 5 in {1, 4}
        if may_stage and key % 3 == 0 and self.client.format_version() >= STAGED_FORMAT_VERSION:
            try:
                self.propose(Stage(key, ((key, text),)))
            except CommitUncertain:
                return
            insert = InsertStaged(NOTES, key, 1)
            self._world.coverage["a row came as a chunk"] += 1
        write_set = WriteSet(version, (insert,))
        try:
            outcome = self.propose(write_set, fail_if_locked=self._rng.random() < 0.7)
        except CommitUncertain as doubt:
            promises.rejected.discard(text)
            promises.doubtful[text] = doubt
            self._world.on_failed_write(self._machine, doubt)
            self._world.coverage["an outcome was uncertain"] += 1
            return
        if write_set.schema_version != promises.version:
            self._world.coverage["the schema changed meanwhile"] += 1
            if outcome.apply_result.kind is ApplyResultKind.CONFLICT:
                return
        if outcome.apply_result.kind is not ApplyResultKind.APPLIED:
            raise Violation(f"an insert of a new key came to {outcome.apply_result}")
        promises.rejected.discard(text)
        promises.written.add(text)
        if cuts == self._machine.power_cuts and not self._has(text):
            raise Violation(f"{self._machine.name} does not show its own write {text[:20]}")

    def _has(self, text: str) -> bool:
        with closing(connect_read_only(self._machine.database)) as connection:
            found = connection.execute("SELECT 1 FROM note WHERE text = ?", (text,)).fetchone()
        return found is not None

    def _value(self) -> int:
        with closing(connect_read_only(self._machine.database)) as connection:
            rows = connection.execute("SELECT value FROM counter WHERE id = 1").fetchall()
        return rows[0][0] if rows else 0

    def _count(self) -> None:
        """Read and increment the counter. If two writers read the same value, one must fail."""
        promises = self._world.promises
        value = self._value()
        sleep(self._rng.choice((0, 0.001, 0.05)))
        update = Update(COUNTERS, (1,), row_digest((1, value)), ((1, value + 1),))
        promises.may_count += 1
        try:
            outcome = self.propose(WriteSet(promises.version, (update,)), fail_if_locked=True)
        except CommitUncertain as doubt:
            self._world.on_failed_write(self._machine, doubt)
            return
        except (ClusterUnavailable, LockedOut):
            promises.may_count -= 1
            raise
        promises.may_count -= 1
        if outcome.apply_result.kind is ApplyResultKind.APPLIED:
            promises.counted += 1
        else:
            self._world.coverage["a conflict"] += 1

    def _read(self) -> None:
        """Check that a consistent read sees all previously acknowledged increments."""
        before = self._world.promises.counted
        cuts = self._machine.power_cuts
        self.client.refresh(timeout_s=REQUEST_TIMEOUT_S)
        value = self._value()
        # A power cut also kills application processes.
        if value < before and cuts == self._machine.power_cuts:
            raise Violation(f"a fresh read gives {value}, {before} were acknowledged before")
        self._world.coverage["a fresh read"] += 1
