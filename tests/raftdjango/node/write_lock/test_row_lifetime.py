"""Row locks end only with their transaction, or eight seconds after their last renewal.

A job's heartbeats come from the backend's own code, while rivals on all machines poll for its row.
"""

from __future__ import annotations

import random
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
from django.db import OperationalError

from raftdjango.backends.sqlite3 import row_lease
from raftdjango.backends.sqlite3.transaction_state import Phase
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindDelete,
    Command,
    LockedRow,
    Reads,
    TransferLeadership,
    WriteSet,
    encode_command,
)
from raftdjango.formats.entries.locked_rows import encode_locked_rows
from raftdjango.formats.sql.explain import ANY_TABLE
from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import LockMessage
from tests.raftdjango.node.write_lock.faults import elect, is_lock_message
from tests.raftdjango.node.write_lock.workers import is_idle, locks
from tests.support.node.nodes import NOTES, asking, command, insert, lock, make_table
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.streams import End
from tests.support.sweeps import sweep_seeds

pytestmark = pytest.mark.extended

ROW = LockedRow(NOTES.name, (1,))
OUTAGE_S = 5.0
POLL_INTERVAL_S = 0.2


class Job:
    """A transaction that has locked `ROW`, and the workers that would repeat its job."""

    def __init__(self, cluster: Cluster, home: str, *, holds_write_lock: bool) -> None:
        self.cluster = cluster
        self.client = cluster.client(home)
        self.is_paused = False
        self.repeated_on: list[str] = []
        """The machines on which a rival has locked the row."""
        self._is_over = False
        if holds_write_lock:
            assert lock(self.client, b"job").granted
        assert lock(self.client, b"job", 1).granted
        holder = SimpleNamespace(
            new_client=lambda: cluster.client(home), state=SimpleNamespace(phase=Phase.ACTIVE)
        )
        self.lease = row_lease.RowLease(
            token=b"job", alias="simulated", holder=holder, thread_id=0, caller="a test"
        )
        self.lease.rows.add(ROW)
        self.lease.grant_count = 1
        self.lease.started_at = self.lease.renewed_at = row_lease.time.monotonic()
        row_lease._leases.add(self.lease)
        self._threads = [cluster.begin(self._send_heartbeats)]
        self._threads += [cluster.begin(self._poll, name) for name in cluster.running]
        cluster.pass_time(0.1)

    def _send_heartbeats(self) -> None:
        while not self._is_over:
            self.cluster.pass_time(row_lease.HEARTBEAT_INTERVAL_S)
            if not self.is_paused:
                row_lease._renew_all([self.lease])

    def _poll(self, name: str) -> None:
        number = 0
        while not self._is_over:
            number += 1
            request = asking(f"{name} {number}".encode(), 1, wait_policy=LockMessage.NOWAIT)
            with suppress(OperationalError), closing(self.cluster.client(name)) as client:
                if client.lock(request, timeout_s=2).granted:
                    self.repeated_on.append(name)
            self.cluster.pass_time(POLL_INTERVAL_S)

    def propose(self, token: bytes, *, snapshot_index: int) -> ApplyResultKind:
        write_set = WriteSet(
            self.cluster.version,
            (BlindDelete(NOTES, (ROW.key,)),),
            reads=Reads(snapshot_index, (ANY_TABLE,), ()),
        )
        expires_at_ms = self.client.cluster_time_ms() + 20_000
        encoded = encode_command(Command(token, expires_at_ms, write_set))
        return self.client.propose(token, encoded, timeout_s=10).apply_result.kind

    def commit(self, token: bytes = b"job") -> None:
        """Commit the job, and check that its row was locked until then, but no longer."""
        state = lock(self.client, token)
        assert (state.granted, self.repeated_on, self.lease.is_lost) == (True, [], False)
        row_lease.stop_renewing(self.lease)
        assert self.propose(token, snapshot_index=state.index) is ApplyResultKind.APPLIED
        self.cluster.pass_time(1)
        assert self.repeated_on
        self.finish()

    def finish(self) -> None:
        self._is_over = True
        for thread in self._threads:
            thread.result()


@pytest.fixture(autouse=True)
def _no_real_threads(monkeypatch):
    monkeypatch.setattr(row_lease, "_leases", set())
    monkeypatch.setattr(row_lease, "_report_loss", lambda lease: setattr(lease, "is_lost", True))


def add_replicas(cluster: Cluster, home: str) -> None:
    """Add the replicas between `n2` and a job's machine."""
    for name, source in [("r1", "n2"), ("r2", "r1")]:
        if home >= name:
            cluster.add_replica(name, source)
            cluster.await_ready(name)


# -- Faults --------------------------------------------------------------------------------------


def pause(job: Job, name: str, seconds: float) -> None:
    job.cluster[name].process.paused = True
    # The watchdog makes a job yield if the raftnode does not respond. This request times out.
    yielding = job.cluster.begin(job.client.unlock, b"job", keep_rows=True)
    job.cluster.pass_time(seconds)
    job.cluster[name].process.resume()
    yielding.result()


def partition(job: Job, name: str, seconds: float) -> None:
    job.cluster.network.isolate(name)
    job.cluster.pass_time(seconds)
    job.cluster.network.heal()


def reset(job: Job, name: str, seconds: float) -> None:
    cluster = job.cluster
    for connection in cluster[name].process.connections:
        if isinstance(connection, End):
            connection.process.after(0, connection._lose)
            connection.other.process.after(0, connection.other._lose)
    for peer in {*cluster.names} - {name} if name in cluster.names else ():
        cluster[peer].process.after(0, cluster[peer].group().raft.on_peer_down, name)
    partition(job, name, seconds / 10)


def crash(job: Job, name: str, seconds: float) -> None:
    job.cluster.kill(name)
    job.cluster.pass_time(seconds)
    job.cluster.start(name)


def reopen(job: Job, name: str, seconds: float) -> None:
    machine = job.cluster[name]
    machine.process.after(0, machine.node.groups["default"].context.must_reopen.set)
    job.cluster.pass_time(seconds)


def restart(job: Job, name: str, seconds: float) -> None:
    job.cluster.stop(name)  # The job outlasts the drain.
    job.cluster.pass_time(seconds / 2)
    job.cluster.start(name)


def transfer(job: Job, name: str, seconds: float) -> None:
    if name in job.cluster.names:
        with closing(job.cluster.client(name)) as client:
            client.propose(*command(TransferLeadership(name), client=client), timeout_s=10)


FAULTS = [pause, partition, reset, crash, reopen, restart, transfer]


def recover(cluster: Cluster) -> None:
    cluster.pass_time(1)
    for name in cluster.running:
        cluster.await_ready(name)


# -- Tests ---------------------------------------------------------------------------------------


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("fault", FAULTS[:-1])
@pytest.mark.parametrize(
    ("home", "victim"),
    [
        ("n2", "n2"),
        ("n1", "n1"),
        ("n2", "n1"),
        ("r1", "r1"),
        ("r1", "n2"),
        ("r2", "r2"),
        ("r2", "r1"),
    ],
)
def test_job_keeps_its_row_through_a_fault(cluster, home, victim, fault):
    add_replicas(cluster, home)
    job = Job(cluster, home, holds_write_lock=True)
    fault(job, victim, OUTAGE_S)
    cluster.pass_time(ROW_LOCK_TIMEOUT_S)
    job.commit()


@pytest.mark.parametrize("home", ["n1", "n2"])
def test_job_that_finishes_late_in_an_outage_commits(cluster, home):
    job = Job(cluster, home, holds_write_lock=False)
    cluster[home].group().state.outage_threshold_s = 1
    outage = cluster.begin(partition, job, home, OUTAGE_S)
    cluster.pass_time(OUTAGE_S - 0.5)
    assert cluster.status(home)["read_only"]
    job.commit()
    outage.result()


@pytest.mark.parametrize("fault", [pause, crash, reopen, restart])
def test_job_keeps_its_row_on_a_single_machine(fault):
    with Cluster(1) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        job = Job(cluster, "n1", holds_write_lock=False)
        fault(job, "n1", OUTAGE_S)
        cluster.pass_time(2)
        job.commit()


@sweep_seeds(40, quick=2)
def test_job_keeps_its_row_through_random_faults(cluster, seed):
    rng = random.Random(seed)
    home = rng.choice([*cluster.names, "r1"])
    add_replicas(cluster, home)
    job = Job(cluster, home, holds_write_lock=rng.random() < 0.5)
    for _ in range(6):
        fault = rng.choice(FAULTS)
        name = rng.choice([home, cluster.leader(), *cluster.running])
        seconds = rng.uniform(0.1, OUTAGE_S)
        fault(job, name, seconds)
        recover(cluster)
        assert not job.repeated_on, f"{fault.__name__} of {name} for {seconds:.1f} s"
    job.commit()


@pytest.mark.parametrize("home", ["n1", "n2"])
def test_dead_machine_frees_the_write_lock_at_once_and_its_row_in_time(cluster, n3, home):
    job = Job(cluster, home, holds_write_lock=True)
    cluster.pass_time(2)
    n3.take(b"writer")
    cluster.kill(home)
    cluster.pass_time(0.2 if home == "n2" else 2)
    assert n3.has(b"writer")
    n3.end(b"writer")
    cluster.pass_time(ROW_LOCK_TIMEOUT_S - 3)
    assert (job.repeated_on, job.lease.is_lost) == ([], False)
    cluster.pass_time(5)
    assert job.repeated_on
    assert job.lease.is_lost
    job.finish()


@pytest.mark.parametrize("fault", [pause, partition, crash])
def test_job_learns_of_the_loss_after_a_long_outage(cluster, fault):
    job = Job(cluster, "n2", holds_write_lock=False)
    fault(job, "n2", ROW_LOCK_TIMEOUT_S + 2)
    recover(cluster)
    assert job.repeated_on
    assert job.lease.is_lost
    job.finish()


@pytest.mark.parametrize("home", ["n1", "n2"])
def test_row_is_free_at_once_if_its_process_dies_after_a_failed_request(cluster, home):
    job = Job(cluster, home, holds_write_lock=True)
    pause(job, home, 1.5)
    recover(cluster)
    job.is_paused = True
    job.client.close()
    cluster.pass_time(1)
    assert job.repeated_on
    job.finish()


@pytest.mark.parametrize("home", ["n1", "n2", "r1"])
def test_job_keeps_its_row_if_its_commit_conflicts(cluster, n3, home):
    add_replicas(cluster, home)
    job = Job(cluster, home, holds_write_lock=False)
    snapshot_index = cluster.status(home)["applied_index"]
    job.is_paused = True
    n3.write(b"other", insert(cluster.version, 2, "another write"))
    assert job.propose(b"job", snapshot_index=snapshot_index) is not ApplyResultKind.APPLIED
    cluster.pass_time(1)
    assert not job.repeated_on
    rows = encode_locked_rows([ROW])
    assert job.client.restore_rows(b"retry", rows, previous_token=b"job").row_grant_count
    cluster.pass_time(1)
    job.commit(b"retry")


def test_deposed_leader_grants_no_row(cluster, n1, n2):
    assert n1.take(b"rival", 2)
    cluster["n1"].process.paused = True
    n1.begin_taking(b"rival", 1)
    cluster.pass_time(3)
    assert n2.take(b"job", 1)
    cluster.network.isolate("n1")
    cluster["n1"].process.resume()
    cluster.pass_time(1)
    assert not n1.has(b"rival")


def test_deposed_leader_cannot_revoke_a_row(cluster, n2, n3):
    assert n2.take(b"job", 1)
    elect(cluster, "n3")
    cluster.network.send("n1", "n2", LockMessage(token=b"job", kind=LockMessage.LOST))
    cluster.pass_time(0.1)
    assert n2.keep_alive(b"job").row_grant_count


def test_new_leader_does_not_revive_the_rows_of_a_finished_job(cluster, n1, n3):
    assert n1.take(b"job", 1)
    n1.write(b"job")
    cluster.kill("n1")
    assert locks(cluster, cluster.leader())["rows"] == 0
    cluster.pass_time(0.5)
    assert n3.take(b"next", 1)


def lose_ends(cluster: Cluster, receiver: str) -> None:
    cluster.network.lose(
        lambda sender, to, item: to == receiver and is_lock_message(item, LockMessage.END)
    )


@pytest.mark.parametrize("ending", ["end", "kill"])
def test_row_of_a_finished_transaction_is_freed_if_the_leader_misses_its_end(cluster, n2, ending):
    assert n2.take(b"job", 1)
    lose_ends(cluster, "n1")
    getattr(n2, ending)(b"job")
    cluster.pass_time(0.5)
    cluster.network.heal()
    assert locks(cluster)["rows"] == 1
    cluster.pass_time(2)
    assert is_idle(cluster)


@pytest.mark.parametrize("home", ["n1", "n2"])
def test_new_leader_frees_a_committed_row_whose_end_it_has_missed(cluster, workers, home):
    assert workers[home].take(b"job", 1)
    lose_ends(cluster, "n3")
    workers[home].write(b"job")
    elect(cluster, "n3")
    cluster.pass_time(2)
    assert is_idle(cluster, "n3")


@pytest.mark.parametrize("state", ["paused", "stopping"])
def test_retries_of_a_job_leave_only_its_first_connection_open(cluster, state):
    client = cluster.client("n2")
    assert lock(client, b"job", 1).granted
    raft = cluster["n2"].group().raft
    if state == "paused":
        cluster["n2"].process.paused = True
    else:
        raft.proposals.close(raft._stopping_failure())
    for _ in range(3):
        with pytest.raises(ClusterUnavailable):
            client.lock(asking(b"job"), timeout_s=0.5)
    assert len(client._failed_streams) == 1
    assert locks(cluster)["rows"] == 1
