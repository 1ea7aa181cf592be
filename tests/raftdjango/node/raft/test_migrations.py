"""Pages continue during a migration, but never miss a write or a `migrate` that has returned."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import closing, suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftcore.types import Entry, EntryKind
from raftdjango.backends.node_client import LockedOut, proposal_ids
from raftdjango.backends.node_client.migration_wait import wait_for_members
from raftdjango.exceptions import ClusterUnavailable, ReplicationError
from raftdjango.formats.entries import (
    ApplyResultKind,
    Barrier,
    Command,
    MigrationLock,
    WaitPolicy,
    WriteSet,
    encode_command,
)
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.node.applier.state_machine import StateMachine
from raftdjango.node.raft.migrations import Migrations
from tests.support.node.members import formed
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert, lock, write
from tests.support.node.replicas import not_applying
from tests.support.simulated_nodes.clockwork import sleep
from tests.support.simulated_nodes.cluster import running_on
from tests.support.waiting import wait_until

PAGE_TIMEOUT_S = 1.0
MIGRATED = 1000
"""The key of the note that a migration inserts."""


@pytest.fixture
def durations(monkeypatch) -> Counter[str]:
    """The seconds that each machine needs for a migration. A test may change them meanwhile."""
    durations: Counter[str] = Counter()
    apply = StateMachine.apply

    def apply_slowly(machine, entry, command, *arguments, **options):
        if command is not None and isinstance(command.body, WriteSet) and command.body.fence:
            elapsed_s = 0.0
            while elapsed_s < durations[running_on()]:
                sleep(0.1)
                elapsed_s += 0.1
        return apply(machine, entry, command, *arguments, **options)

    monkeypatch.setattr(StateMachine, "apply", apply_slowly)
    return durations


class Migrate:
    """The requests of a `migrate` command."""

    def __init__(self, cluster, name: str) -> None:
        self._cluster = cluster
        self._client = cluster.client(name)
        self._holder = os.urandom(16)

    def _propose(self, body):
        return propose(self._client, body)

    def acquire(self) -> bool:
        # The lease expires at once, so that a failed command does not delay the next one.
        return self._propose(MigrationLock(self._holder, 1)).granted

    def commit(self, key: int = MIGRATED) -> bool:
        note = insert(self._cluster.version, key, "migrated")
        proposed_at = self._cluster.now
        result = self._propose(replace(note, foreign_keys_off=True, fence=self._holder))
        wait_for_members(self._client, proposed_at)
        return result.kind is ApplyResultKind.APPLIED

    def release(self) -> None:
        self._propose(MigrationLock(self._holder, 0, release=True))

    def run(self, key: int = MIGRATED) -> bool:
        with closing(self._client):
            is_applied = self.acquire() and self.commit(key)
            self.release()
            return is_applied


def propose(client, body):
    proposal = command(body, client=client, expires_in_ms=600_000)
    return client.propose(*proposal, timeout_s=5, wait_while_applying=True).apply_result


def page(cluster, name: str, *, timeout_s: float = PAGE_TIMEOUT_S) -> set[int]:
    """Wait as a page does, and return the keys of the notes."""
    with closing(cluster.client(name)) as client:
        client.refresh(timeout_s=timeout_s, may_skip_migration=True)
    return {key for (key,) in cluster.rows(name, "SELECT id FROM note")}


def begin_migrate(cluster, name: str):
    """Start `migrate`, and return once its machine knows that the migration is committed."""
    index = cluster.status(name)["commit_index"] + 2
    migrating = cluster.begin(Migrate(cluster, name).run)
    wait_until(lambda: cluster.status(name)["commit_index"] >= index, "the migration's commit")
    return migrating


def begin_write(cluster, name: str, key: int = 1):
    return cluster.begin(write, cluster, cluster.client(name), key, timeout_s=200)


def await_migrated(cluster, *names: str) -> None:
    wait_until(lambda: all((MIGRATED, "migrated") in cluster.rows(n) for n in names), "the commit")


def is_in_service(cluster, name: str) -> bool:
    status = cluster.status(name)
    assert status["ready"] == status["may_serve_reads"]
    return status["ready"]


@pytest.mark.parametrize("is_leader_slow", [False, True])
def test_pages_continue_and_writes_wait_until_all_members_have_migrated(
    cluster, durations, is_leader_slow
):
    first, second = cluster.followers()
    leader = cluster.leader()
    slow = leader if is_leader_slow else second
    durations.update(dict.fromkeys(cluster.names, 8))
    durations[slow] = 11
    migrating = begin_migrate(cluster, first)
    writes = [begin_write(cluster, name, key) for key, name in enumerate(cluster.names)]
    locking = cluster.begin(lock, cluster.client(first), proposal_ids.next(), hold_limit_ms=100)
    renewal = cluster.begin(propose, cluster.client(first), MigrationLock(b"x", 1, renew=True))
    while MIGRATED not in page(cluster, slow):
        assert not any(call.done() for call in (migrating, locking, *writes))
        for name in cluster.names:
            page(cluster, name)
            assert is_in_service(cluster, name)
        cluster.pass_time(0.3)
    assert migrating.result()
    assert locking.result().granted
    for call in (renewal, *writes):
        call.result()


def test_write_that_waits_for_the_migrations_lock_does_not_follow_it_at_once(cluster, durations):
    leader = cluster.leader()
    durations.update(dict.fromkeys(cluster.names, 3))
    client = cluster.client(leader)
    propose(client, MigrationLock(b"holder", 1))
    token = proposal_ids.next()
    assert lock(client, token).granted
    writing = begin_write(cluster, leader)
    wait_until(lambda: cluster.status(leader)["turns"]["held"], "the write to be held back")
    body = replace(insert(cluster.version, MIGRATED, ""), foreign_keys_off=True, fence=b"holder")
    encoded = encode_command(Command(token, 0, body))
    committing = cluster.begin(client.propose, token, encoded, timeout_s=NODE_TIMEOUT_S)
    cluster.pass_time(0.5)
    assert [page(cluster, name) for name in cluster.names] == [set()] * 3
    committing.result()
    writing.result()


def test_entries_that_replace_others_decide_whether_a_read_may_skip():
    def entry(index: int, body) -> Entry:
        return Entry(index, 1, EntryKind.COMMAND, 0, encode_command(Command(b"id", 0, body)))

    state = SimpleNamespace(core=SimpleNamespace(last_index=0), applied_index=0)
    migrations = Migrations(state)
    note = insert(0, 1, "")
    migrations.on_persist([entry(1, Barrier()), entry(2, note)])
    assert [migrations.may_skip_to(index) for index in (1, 2)] == [True, False]
    migrations.on_persist([entry(1, note)])
    assert not migrations.may_skip_to(1)
    migrations.on_persist([entry(1, Barrier()), entry(2, Barrier())])
    assert migrations.may_skip_to(2)


def test_other_reads_wait_for_the_migration(cluster, durations):
    durations.update(dict.fromkeys(cluster.names, 4))
    begin_migrate(cluster, "n1")
    assert page(cluster, "n2") == set()
    cluster.client("n2").refresh(timeout_s=NODE_TIMEOUT_S)
    assert cluster.rows("n2") == [(MIGRATED, "migrated")]


def test_page_sees_a_small_migration_that_is_still_being_applied(cluster, durations):
    durations["n2"] = 0.1
    migrate = Migrate(cluster, "n1")
    migrate.acquire()
    migrate.commit()
    assert page(cluster, "n2") == {MIGRATED}


def test_page_skips_our_own_entries_but_no_write(cluster):
    """The applier is blocked, as it is while `migrate` runs a migration on its machine."""
    follower = cluster.followers()[0]
    leader = cluster.leader()
    with not_applying(cluster, follower):
        Migrate(cluster, leader).acquire()
        propose(cluster.client(leader), Barrier())
        assert page(cluster, follower) == set()
        write(cluster, cluster.client(leader), 1)
        with pytest.raises(ClusterUnavailable, match="not yet applied 3 committed entries"):
            page(cluster, follower)
    assert page(cluster, follower) == {1}


def test_write_that_is_queued_before_a_migration_stops_no_page(cluster, durations):
    follower = cluster.followers()[0]
    leader = cluster.leader()
    durations.update(dict.fromkeys(cluster.names, 10))
    with not_applying(cluster, follower):
        for key in (1, 2):
            write(cluster, cluster.client(leader), key)
            cluster.pass_time(0.1)
        begin_migrate(cluster, leader)
        cluster.pass_time(0.1)
    assert page(cluster, follower) == {1, 2}


def test_member_that_missed_the_end_of_migrate_leaves_service_and_waits(cluster, durations):
    late, other = cluster.followers()
    durations.update({other: 1, late: 20})
    cluster.network.isolate(late)
    assert Migrate(cluster, other).run()
    cluster.pass_time(2)
    cluster.network.heal()
    with pytest.raises(ClusterUnavailable):
        page(cluster, late, timeout_s=4.5)
    assert not is_in_service(cluster, late)
    assert "still applying the migration" in cluster.status(late)["not_ready_reason"]
    assert page(cluster, late, timeout_s=NODE_TIMEOUT_S) == {MIGRATED}
    cluster.await_ready(late)


def test_restarted_member_does_not_skip_the_writes_in_its_log(cluster, durations):
    late, other = cluster.followers()
    durations[late] = 10
    assert Migrate(cluster, other).run()
    cluster.pass_time(0.5)
    cluster.kill(late)
    cluster.start(late)
    assert page(cluster, late, timeout_s=NODE_TIMEOUT_S) == {MIGRATED}


def test_much_slower_member_leaves_service_before_writes_resume(cluster, durations):
    slow, other = cluster.followers()
    durations.update(dict.fromkeys(cluster.names, 2))
    durations[slow] = 1000
    migrating = begin_migrate(cluster, other)
    writing = begin_write(cluster, other)
    while is_in_service(cluster, slow):
        page(cluster, slow)
        cluster.pass_time(0.3)
    cluster.pass_time(2)
    assert page(cluster, slow) == set(), "the load balancer may not have noticed yet"
    assert not writing.done()
    state = cluster.begin(
        lock, cluster.client(other), b"token", wait_policy=WaitPolicy.NOWAIT.value
    ).result()
    assert state.denied
    writing.result()
    assert migrating.result()
    assert not is_in_service(cluster, slow)
    durations[slow] = 0
    cluster.await_ready(slow)


def test_member_of_an_older_release_delays_writes_only_for_a_while(cluster, durations, monkeypatch):
    monkeypatch.setattr(Migrations, "describe_delay", lambda self: "")
    slow, other = cluster.followers()
    durations.update(dict.fromkeys(cluster.names, 1))
    durations[slow] = 1000
    begin_migrate(cluster, other)
    begin_write(cluster, other).result()
    assert cluster.rows(slow) == []


def test_late_member_stays_in_service_if_no_other_member_has_the_migration(cluster, durations):
    fast, slow = cluster.followers()
    durations.update(dict.fromkeys(cluster.names, 1000))
    durations[fast] = 1
    begin_migrate(cluster, fast)
    wait_until(lambda: not is_in_service(cluster, slow), "the slow member to leave service")
    cluster.kill(fast)
    cluster.await_ready(slow)


@pytest.mark.parametrize("fault", ["is killed", "is cut off"])
def test_absent_member_is_not_awaited(cluster, durations, fault):
    absent, other = cluster.followers()
    durations.update(dict.fromkeys(cluster.names, 5))
    durations[absent] = 1000
    migrating = begin_migrate(cluster, other)
    if fault == "is killed":
        cluster.kill(absent)
    else:
        cluster.network.isolate(absent)
    await_migrated(cluster, other, cluster.leader(*set(cluster.names) - {absent}))
    cluster.pass_time(0.5)
    assert migrating.done()


def test_small_migrations_wait_for_no_other_member(cluster, durations):
    slow, other = cluster.followers()
    durations[slow] = 1000
    cluster.network.lose(lambda sender, to, item: isinstance(item, MemberReport))
    migrate = Migrate(cluster, other)
    migrate.acquire()
    committing = cluster.begin(lambda: all(migrate.commit(key) for key in range(20)))
    cluster.pass_time(1)
    assert committing.done()
    assert committing.result()


def test_new_leader_keeps_the_write_lock_for_a_migrate_that_was_killed(cluster, durations):
    successor, slow = cluster.followers()
    durations.update(dict.fromkeys(cluster.names, 6))
    durations[slow] = 9
    begin_migrate(cluster, successor).interrupt()
    cluster.kill(cluster.leader())
    cluster.leader()
    writing = begin_write(cluster, successor)
    while MIGRATED not in page(cluster, slow):
        assert not writing.done()
        cluster.pass_time(0.3)
    writing.result()


class Site:
    """Runs writes, migrations and pages at random, and checks what each page sees."""

    def __init__(self, cluster, durations) -> None:
        self.cluster = cluster
        self.is_running = True
        self.seen: Counter[str] = Counter()
        self._durations = durations
        self._rng = cluster.rng_of("site")
        self._keys = iter(range(10**6))
        self._returned: set[int] = set()

    def repeat(self, action, pause_s: float) -> None:
        while self.is_running:
            with suppress(ReplicationError, LockedOut):
                action(self._rng.choice(self.cluster.names))
            sleep(self._rng.uniform(0, pause_s))

    def write(self, name: str) -> None:
        key = next(self._keys)
        with closing(self.cluster.client(name)) as client:
            result = propose(client, insert(self.cluster.version, key, ""))
            if result.kind is ApplyResultKind.APPLIED:
                self._returned.add(key)

    def migrate(self, name: str) -> None:
        key = next(self._keys)
        for machine in self.cluster.names:
            self._durations[machine] = self._rng.choice((0, 0.3, 1, 2, 5))
        if Migrate(self.cluster, name).run(key):
            self._returned.add(key)
            self.seen["migrations"] += 1

    def read(self, name: str) -> None:
        returned = set(self._returned)
        assert returned - page(self.cluster, name) == set(), f"a stale page on {name}"
        if (group := self.cluster[name].group()) and self._durations[name]:
            self.seen["skips"] += group.state.applied_index < group.state.commit_index

    def disturb(self, name: str) -> None:
        cluster = self.cluster
        fault = self._rng.choice(("kill", "isolate", "cut", "block"))
        duration_s = self._rng.uniform(0.2, 4)
        if fault == "block":
            with not_applying(cluster, name):
                sleep(duration_s)
            return
        if fault == "kill":
            cluster.kill(name)
        elif fault == "isolate":
            cluster.network.isolate(name)
        else:
            cluster.network.cut_between(name, self._rng.choice(cluster.names))
        sleep(duration_s)
        cluster.network.heal()
        if fault == "kill":
            cluster.start(name)


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 40))]
)
def test_no_page_misses_a_write_or_a_migrate_that_has_returned(durations, seed):
    with formed(3, seed=seed) as cluster:
        site = Site(cluster, durations)
        actions = [(site.write, 3), (site.migrate, 2), (site.disturb, 4), *[(site.read, 0.4)] * 3]
        calls = [cluster.begin(site.repeat, *action) for action in actions]
        cluster.pass_time(30)
        wait_until(lambda: site.seen["migrations"] and site.seen["skips"], "a skipped migration")
        site.is_running = False
        for call in calls:
            call.result()
        cluster.assert_equal()
