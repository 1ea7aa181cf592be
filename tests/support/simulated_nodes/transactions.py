"""A transaction under the write lock, which may yield, stall, die or lock rows.

It numbers a ticket by counting the existing tickets, and sets a counter without a before-image. So
only the snapshot index in its entry protects it from write skew and lost updates.
"""

from __future__ import annotations

from contextlib import closing

from raftdjango.backends.node_client import LockedOut, proposal_ids
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindInsert,
    BlindUpdate,
    LockedRow,
    Reads,
    Table,
    WaitPolicy,
    WriteSet,
)
from raftdjango.formats.entries.locked_rows import encode_locked_rows
from raftdjango.formats.system_tables.schema import STATE
from raftdjango.formats.wire.application_pb2 import LockRequest
from tests.support.simulated_nodes.clockwork import Violation, sleep

NOTES = Table("note", ("id", "text"), (0,))
COUNTERS = Table("counter", ("id", "value"), (0,))
TICKETS = Table("ticket", ("id", "number"), (0,))
REQUEST_TIMEOUT_S = 5.0
WRITE_LOCK = 0
SNAPSHOT = f"""
SELECT applied_index, schema_version, (SELECT value FROM counter), (SELECT count(*) FROM ticket) FROM {STATE}
"""


class Transaction:
    """One transaction of an application process, with all its attempts."""

    def __init__(self, world, machine, worker, rng) -> None:
        self._world = world
        self._machine = machine
        self._worker = worker
        self._rng = rng
        self._client = worker.client
        self._token = proposal_ids.next()
        self._earlier_index = max(world.applied, default=0)
        """The last entry that any machine had applied when the transaction began."""

    def run(self) -> None:
        try:
            if self._rng.random() < 0.3:
                self._lock_rows(self._rng.choice(list(WaitPolicy)))
                sleep(self._rng.choice((0, 0.02)))
            while not self._attempt():
                pass
        finally:
            self._forget(WRITE_LOCK, 1, 2)
            self._client.unlock(self._token)

    def _attempt(self) -> bool:
        """Return whether the transaction is over."""
        snapshot = self._lock()
        rng = self._rng
        coverage = self._world.coverage
        if snapshot is None:
            return True
        sleep(rng.choice((0, 0.001, 0.02)))
        if rng.random() < 0.3 and not self._lock_rows(WaitPolicy.NOWAIT):
            self._yield()
            self._lock_rows(WaitPolicy.WAIT)
            return False
        fates = ["is slow", "yields", "rolls back"]
        fates += ["stalls", "dies", "commits after yielding"] * (not self._world.is_undisturbed)
        fate = rng.choice(fates) if rng.random() < 0.15 else "commits"
        coverage[f"a holder {fate}"] += 1
        for _ in range(7 * (fate == "is slow")):
            sleep(0.1)
            if not self._client.keep_alive(self._token).granted:
                self._must_not("has lost the lock")
        if fate == "stalls":
            sleep(rng.uniform(0.5, 3))
        elif fate == "dies":
            self._client.close()
        elif "yield" in fate:
            self._yield()
            sleep(rng.choice((0, 0.05)))
        return fate != "yields" and (fate in {"dies", "rolls back"} or self._commit(*snapshot))

    def _lock(self) -> tuple[int, ...] | None:
        """Take the write lock and read. Return None if a power cut interfered."""
        world = self._world
        machine = self._machine
        before = world.promises.counted
        cuts = machine.power_cuts
        # A leader that does not know that it was deposed may be missing acknowledged writes.
        knows_leader = machine.serves and machine.group().state.term >= max(world.leaders)
        take = LockRequest(
            proposal_id=self._token,
            hold_limit_ms=2000,
            keep_alive_timeout_ms=1000,
            stall_timeout_ms=int(1000 * REQUEST_TIMEOUT_S),
            holder="a worker",
        )
        while (state := self._client.lock(take, timeout_s=REQUEST_TIMEOUT_S)).waiting:
            pass
        if not state.granted:
            raise ClusterUnavailable(state.reason)
        with closing(connect_read_only(machine.database)) as connection:
            snapshot = connection.execute(SNAPSHOT).fetchone()
        if cuts != machine.power_cuts or snapshot[2] is None:
            return None
        if knows_leader and snapshot[2] < before:
            raise Violation(f"a holder reads {snapshot[2]}, {before} were acknowledged before")
        if state.is_proof:
            self._check_proof(state.index, snapshot[0])
        self._has(WRITE_LOCK)
        return snapshot

    def _check_proof(self, granted_index: int, snapshot_index: int) -> None:
        """Check a grant that claims to be a proof. The transaction may never commit."""
        self._world.coverage["a grant was a proof"] += 1
        if not self._earlier_index <= granted_index <= snapshot_index:
            raise Violation(
                f"a holder on {self._machine.name} has a proof for entry {granted_index} and reads "
                f"entry {snapshot_index}, but {self._earlier_index} was applied before"
            )

    def _lock_rows(self, wait_policy: WaitPolicy) -> bool:
        keys = self._rng.sample((1, 2), self._rng.randint(1, 2))
        rows = encode_locked_rows(LockedRow("counter", (key,)) for key in keys)
        take = LockRequest(proposal_id=self._token, rows=rows, wait_policy=wait_policy.value)
        state = self._client.lock(take, timeout_s=REQUEST_TIMEOUT_S)
        for position, key in enumerate(keys if state.granted else ()):
            if position not in state.unavailable_positions:
                self._has(key)
        self._world.coverage["rows were locked" if state.granted else "rows were rejected"] += 1
        return state.granted

    def _yield(self) -> None:
        self._forget(WRITE_LOCK)
        self._client.unlock(self._token, keep_rows=True)

    def _commit(self, index: int, version: int, value: int, tickets: int) -> bool:
        world = self._world
        promises = self._world.promises
        key = self._worker.next_key()
        text = f"{key} under the lock"
        counts = self._rng.random() < 0.7
        changes = (
            BlindInsert(NOTES, (0, 1), (key, text)),
            BlindInsert(TICKETS, (0, 1), (key, tickets)),
        )
        changes += (BlindUpdate(COUNTERS, ((1,),), ((1, value + 1),)),) * counts
        write_set = WriteSet(version, changes, reads=Reads(index, ("",), ()))
        self._forget(WRITE_LOCK, 1, 2)
        promises.rejected.add(text)
        try:
            outcome = self._worker.propose(write_set, self._token, fail_if_locked=True)
        except LockedOut:
            world.coverage["a transaction was sent back"] += 1
            return False
        except CommitUncertain as doubt:
            promises.rejected.discard(text)
            promises.doubtful[text] = doubt
            promises.may_count += counts
            world.on_failed_write(self._machine, doubt)
            return True
        if outcome.apply_result.kind is ApplyResultKind.APPLIED:
            promises.rejected.discard(text)
            promises.written.add(text)
            promises.counted += counts
        else:
            self._must_not("meets a conflict")
        return True

    def _has(self, what: int) -> None:
        other = self._world.promises.locked.get(what, self)
        if other is not self and self._world.must_serve(other._machine):
            self._must_not(f"shares {'a row' if what else 'the lock'} with another")
        self._world.promises.locked[what] = self

    def _forget(self, *whats: int) -> None:
        for what in whats:
            if self._world.promises.locked.get(what) is self:
                del self._world.promises.locked[what]

    def _must_not(self, what: str) -> None:
        if self._world.must_serve(self._machine):
            raise Violation(f"without a fault, a holder on {self._machine.name} {what}")
        self._world.coverage[f"a holder {what}"] += 1
