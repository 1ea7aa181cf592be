"""Locks on real nodes in one process, each with its log, its applier and its worker socket."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftdjango.client import LockedOut
from raftdjango.entries import Command, encode_command
from raftdjango.node import group
from raftdjango.node.raft import leadership_transfer
from raftdjango.write_lock import leader as keeper
from tests.node.nodes import GROUP, NODE_TIMEOUT_S, Cluster, insert, lock, make_table
from tests.waiting import wait_until


class Site(Cluster):
    """A cluster with a table of notes, and threads for workers that have to wait."""

    def prepare(self, pool: ThreadPoolExecutor) -> None:
        self.start()
        self.later = pool.submit
        self.version = make_table(self.client(self.leader()))
        self.level()
        self.first = self.leader()
        self.second, self.third = (name for name in self.names if name != self.first)

    def write(self, client, token: bytes, key: int, **options) -> int:
        command = encode_command(Command(token, 0, insert(self.version, key, "note")))
        return client.propose(token, command, timeout_s=NODE_TIMEOUT_S, **options).log_index

    def held_write(self, name: str, key: int):
        """Begin a write without the lock, and wait until the leader holds it back."""
        before = self.locks()["held"]
        write = self.later(self.write, self.client(name), b"write %d" % key, key)
        wait_until(lambda: self.locks()["held"] > before, "the write to be held back")
        return write

    def locks(self):
        return self.status(self.leader())["turns"]


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    # Nothing here depends on how fast the machine is.
    for name in ("SILENCE_S", "HOLD_BACK_S", "GATHER_S", "ROWS_LIMIT_S"):
        monkeypatch.setattr(keeper, name, 600.0)
    monkeypatch.setattr(leadership_transfer, "DRAIN_S", NODE_TIMEOUT_S)
    monkeypatch.setattr(group, "DRAIN_S", NODE_TIMEOUT_S)
    with ThreadPoolExecutor() as pool, Site(election_timeout_ms=1500) as site:
        site.prepare(pool)
        yield site


def test_what_others_write_meanwhile_comes_behind_the_holder(site):
    holder = site.client(site.second)
    assert lock(holder, b"t").granted
    assert site.locks()["holder"] == site.second
    writes = [site.held_write(name, key) for key, name in enumerate(site.names)]
    mine = site.write(holder, b"t", 100)
    assert all(write.result() > mine for write in writes)
    assert not holder.keep(b"t").granted
    assert site.locks().items() >= {"holder": None, "waiting": 0, "held": 0, "rows": 0}.items()


def test_the_next_holder_sees_the_last_ones_write_before_its_own_node_does(site):
    first, second = site.client(site.second), site.client(site.third)
    lock(first, b"first")
    waiting = site.later(lock, second, b"second")
    wait_until(lambda: first.keep(b"first").wanted, "the holder to be told of the waiter")
    with closing(sqlite3.connect(site.database(site.second), isolation_level=None)) as local:
        local.execute("BEGIN IMMEDIATE")
        write = site.later(site.write, first, b"first", 1)
        assert waiting.result().granted
        assert (len(site.rows(site.third)), write.done()) == (1, False)
    assert write.result() <= waiting.result().index


@pytest.mark.parametrize("at", ["first", "third"])
def test_a_write_that_is_sent_back_was_not_made_and_may_be_made_under_the_lock(
    site, monkeypatch, at
):
    monkeypatch.setattr(keeper, "HOLD_BACK_S", 0.05)
    holder, writer = site.client(site.second), site.client(getattr(site, at))
    lock(holder, b"t")
    with pytest.raises(LockedOut):
        site.write(writer, b"w", 1, may_send_back=True)
    holder.unlock(b"t")
    assert lock(writer, b"w").granted
    site.write(writer, b"w", 2, may_send_back=True)
    assert site.rows(getattr(site, at)) == [(2, "note")]


def test_the_lock_ends_with_its_worker(site):
    holder = site.client(site.second)
    lock(holder, b"t")
    write = site.held_write(site.first, 1)
    holder.close()
    assert write.result()


@pytest.mark.parametrize("keys", [(), (1,)], ids=["write lock", "rows"])
def test_locks_outlive_the_leader_that_granted_them(site, keys):
    holder = site.client(site.second)
    assert lock(holder, b"t", *keys).granted
    site.crash(site.first)
    write = site.held_write(site.third, 1)
    assert site.write(holder, b"t", 2) < write.result()


def test_a_handover_waits_for_the_holder(site):
    holder = site.client(site.second)
    lock(holder, b"t")
    hand_over = site.nodes[site.first].groups[GROUP].leadership.hand_over()
    handed = asyncio.run_coroutine_threadsafe(hand_over, site.thread.loop)
    wait_until(lambda: holder.keep(b"t").wanted, "the holder to be asked to yield")
    assert (site.leader(), handed.done()) == (site.first, False)
    site.write(holder, b"t", 1)
    handed.result(NODE_TIMEOUT_S)
    wait_until(lambda: site.leader() != site.first, "another leader")


def test_a_node_that_stops_lets_its_holder_commit(site):
    holder = site.client(site.second)
    lock(holder, b"t")
    stopped = site.later(site.stop, site.second)
    wait_until(lambda: holder.keep(b"t").wanted, "the holder to be asked to yield")
    assert site.write(holder, b"t", 1)
    stopped.result()
