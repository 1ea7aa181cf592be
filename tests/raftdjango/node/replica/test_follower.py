"""Replicas serve application processes as members do, while machines crash and hang.

`r1` follows a member that does not lead, and `r2` follows `r1`.
"""

from __future__ import annotations

import asyncio
import hashlib
import shutil
import sqlite3
from contextlib import closing

import pytest
from django.db.backends.sqlite3 import _functions

from raftdjango.backends.node_client import proposal_ids
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindUpdate,
    Command,
    Pins,
    Reads,
    Restore,
    Statement,
    WaitPolicy,
    WriteSet,
    encode_command,
)
from raftdjango.node.database.uploads import finalize_upload
from raftdjango.node.replica import uplink
from raftdjango.ops.backups.backup import write_backup
from tests.support.node.nodes import (
    GROUP,
    NODE_TIMEOUT_S,
    NOTES,
    Writer,
    command,
    lock,
    make_table,
    write,
)
from tests.support.node.replicas import (
    add_chain,
    compact,
    copies,
    not_applying,
    path,
    write_long_note,
)
from tests.support.simulated_nodes.cluster import Cluster, running_on
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

COUNT = "SELECT CAST(text AS integer), applied_index FROM note, raftdjango_state WHERE note.id = 1"


@pytest.fixture
def chain(cluster):
    cluster.top = cluster.followers()[0]
    add_chain(cluster, cluster.top, "r1", "r2")
    yield cluster
    cluster.assert_equal()
    assert not any("Traceback" in cluster.log_of(name) for name in cluster.running)


def keys(cluster, name: str) -> list[int]:
    return [key for (key,) in cluster.rows(name, "SELECT id FROM note ORDER BY id")]


def count(cluster, name: str) -> int:
    """Return the number in the first note."""
    return cluster.rows(name, COUNT)[0][0]


def increment(cluster, name: str) -> None:
    """Increment the first note under the write lock, as an application's transaction does."""
    client = cluster.client(name)
    kind = None
    while kind is not ApplyResultKind.APPLIED:
        token = proposal_ids.next()
        state = lock(client, token, keep_alive_timeout_ms=1000)
        assert state.granted, state.reason
        ((value, index),) = cluster.rows(name, COUNT)
        update = BlindUpdate(NOTES, ((1,),), ((1, f"{value + 1}"),))
        body = WriteSet(cluster.version, (update,), reads=Reads(index, ("",), ()))
        entry = encode_command(Command(token, client.cluster_time_ms() + 60_000, body))
        kind = client.propose(token, entry, timeout_s=NODE_TIMEOUT_S).apply_result.kind
    client.close()


def test_replicas_that_start_before_their_cluster_serve_each_of_its_databases():
    with Cluster(3, groups=(GROUP, "ledger")) as cluster:
        cluster.add_replica("r1", follow="n2")
        cluster.add_replica("r2", follow="r1")
        cluster.pass_time(5)
        cluster.form()
        for key, group in enumerate(cluster.groups):
            cluster.version = make_table(client := cluster.client("r2", group))
            write(cluster, client, key)
            assert cluster.rows("r2", group=group) == [(key, f"note {key}")]
        cluster.assert_equal()


def test_replica_follows_a_source_that_needs_five_seconds_for_each_handshake(cluster, monkeypatch):
    open_stream = uplink.open_stream

    async def open_slowly(*arguments):
        async with asyncio.timeout(arguments[-1]):
            await asyncio.sleep(5)
        return await open_stream(*arguments)

    monkeypatch.setattr(uplink, "open_stream", open_slowly)
    add_chain(cluster, cluster.followers()[0], "r1")
    cluster.assert_equal()


def test_write_of_any_size_is_visible_when_it_returns(chain):
    for key, size in enumerate((1, 3 << 20, 1)):
        write_long_note(chain, "r2", key, size)
        assert chain.rows("r2", "SELECT length(text) FROM note ORDER BY id")[key] == (size,)
    assert copies(chain) == [1, 1]


def test_row_lock_from_a_replica_holds_on_all_machines(chain):
    holder = chain.client("r2")
    token = proposal_ids.next()
    assert lock(holder, token, 1).granted

    def taken(name: str) -> list[int]:
        client = chain.client(name)
        own = proposal_ids.next()
        state = lock(client, own, 1, 2, wait_policy=WaitPolicy.SKIP.value)
        client.unlock(own)
        chain.pass_time(0.1)
        return list(state.unavailable_positions)

    assert [taken(name) for name in chain.running] == [[0]] * 5
    holder.unlock(token)
    assert taken("r1") == []


def test_replica_that_cannot_apply_delays_only_its_own_clients(chain):
    leader = chain.leader()
    write(chain, chain.client("r2"), 1)
    with not_applying(chain, "r2"):
        index = write(chain, chain.client(leader), 2).log_index
        reading = chain.begin(chain.client("r2").refresh, timeout_s=NODE_TIMEOUT_S)
        writing = chain.begin(write, chain, chain.client("r2"), 3)
        granted = chain.status(leader)["turns"]["granted"]
        counting = chain.begin(increment, chain, "r2")
        wait_until(lambda: chain.status(leader)["turns"]["granted"] > granted, "r2's turn")
        began = chain.now
        increment(chain, leader)
        assert chain.now - began < 1
        chain.pass_time(3)
        assert not any(call.done() for call in (reading, writing, counting))
    assert reading.result() >= index
    assert 2 in keys(chain, "r2")
    writing.result()
    counting.result()
    assert (count(chain, "r2"), keys(chain, "r2")) == (2, [1, 2, 3])


def test_a_write_gets_past_a_source_that_lags(chain):
    with not_applying(chain, "r1"):
        write(chain, chain.client("n1"), 1)
        write(chain, chain.client("r2"), 2)
        assert (keys(chain, "r1"), keys(chain, "r2")) == ([], [1, 2])


def test_replica_rejects_snapshot_older_than_data_it_has_served(chain):
    (late,) = set(chain.followers()) - {chain.top}
    away = [chain.leader(), chain.top, "r1"]
    with not_applying(chain, late):
        write(chain, chain.client("r2"), 1)
        chain.kill(*away)
        chain.database("r2").unlink()
        rejection = f"{chain.urls[late]} as a source. The source is behind this replica"
        wait_until(lambda: rejection in chain.log_of("r2"), "r2 to be refused a copy")
        assert copies(chain, "r2") == [1]
    chain.start(*away)


def test_writes_are_made_once_while_machines_die(chain):
    """A write that is retried through another member must not be applied twice."""
    chain.network.latency_s = 0.02
    write(chain, chain.client("r2"), 1)
    writers = [Writer(chain, "r1", 1000), Writer(chain, "r2", 2000)]
    counted = []
    goes_on = True

    def count_up(name: str) -> None:
        while goes_on:
            increment(chain, name)
            counted.append(name)

    def await_progress() -> None:
        goal = counted.count("r2") + 2
        wait_until(lambda: counted.count("r2") >= goal, "more writes on r2")

    counters = [chain.begin(count_up, name) for name in chain.replicas]
    for choose in (lambda: chain.top, chain.leader, lambda: "r1", lambda: "r2"):
        await_progress()
        chain.kill(victim := choose())
        if victim != "r2":
            await_progress()
        chain.start(victim).await_ready(victim)
    frozen = chain[wait_until(lambda: path(chain, "r2"), "r2's source")[-1]].process
    frozen.paused = True
    await_progress()
    frozen.resume()

    goes_on = False
    written = [key for writer in writers for key in writer.finish()]
    for counter in counters:
        counter.result()
    chain.settle()
    assert (count(chain, "r2"), keys(chain, "r2")) == (len(counted), [1, *written])
    assert copies(chain) == [1, 1]


@pytest.fixture
def members_cannot_reverse(monkeypatch):
    def reverse(text: str) -> str:
        if running_on().startswith("n"):
            raise MemoryError
        return text[::-1]

    monkeypatch.setattr(_functions, "_sqlite_reverse", reverse)


def test_a_rejected_entry_is_not_executed(members_cannot_reverse, chain):
    """The replicas could apply the entry. `r2` is down, and receives it from a log later."""
    chain.stop("r2")
    client = chain.client("r1")
    pins = Pins(bytes(16), "2026-01-01 00:00:00.000")
    body = WriteSet(0, (Statement("INSERT INTO note VALUES (1, REVERSE('ab'))", (), pins),))
    outcome = client.propose(*command(body, client=client), timeout_s=NODE_TIMEOUT_S)
    assert "no node could apply this write" in outcome.apply_result.message
    write(chain, client, 2)
    chain.start("r2").settle()
    assert keys(chain, "r1") == keys(chain, "r2") == [2]
    assert copies(chain) == [1, 1]


def test_a_restore_reaches_all_replicas(chain, tmp_path):
    worker = chain.client("r2")
    member = chain.client("n1")
    backup = tmp_path / "backup"
    write(chain, worker, 1)
    write_backup(chain.database("r2"), backup, lambda done, total: None)
    write(chain, worker, 2)
    digest = hashlib.sha256(backup.read_bytes()).digest()
    for name in chain.names:
        (given := chain.settings(name).group_dir(GROUP) / "given").mkdir(exist_ok=True)
        finalize_upload(
            shutil.copy(backup, given / "sent"), digest, member.cluster_time_ms() + 60_000
        )
    outcome = member.propose(*command(Restore(digest), client=member), timeout_s=NODE_TIMEOUT_S)
    assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome
    worker.refresh(timeout_s=NODE_TIMEOUT_S)
    assert keys(chain, "r2") == [1]


def test_replica_resyncs_after_external_write(chain):
    write(chain, chain.client("r2"), 1)
    with closing(sqlite3.connect(chain.database("r1"))) as shell, shell:
        shell.execute("UPDATE note SET text = 'tampered'")
    write(chain, chain.client("n1"), 2)
    wait_until(
        lambda: "from the cluster in these tables: note" in chain.log_of("r1"), "r1 to notice"
    )
    chain.assert_equal()
    assert copies(chain) == [2, 1]


def test_members_show_the_tree_and_forget_a_replica_that_vanishes(chain):
    def await_tree(*names: str) -> None:
        rows = [(depth, name, "") for depth, name in enumerate((chain.top, *names))]

        def is_shown(status: dict) -> bool:
            tree = [(row["depth"], row["id"], row["problem"]) for row in status["replicas"]["tree"]]
            return tree == rows and status["replicas"]["count"] == len(names)

        wait_until(lambda: all(is_shown(chain.status(n)) for n in chain.names), f"{names}", 10)
        for status in map(chain.status, chain.names):
            assert status["health"]["state"] == "healthy"
            assert [row["id"] for row in status["members"]] == chain.names

    await_tree("r1", "r2")
    told = chain.client("r2").status(timeout_s=NODE_TIMEOUT_S, of_member=True)
    assert (told["node"], told["replicas"]["count"]) == (chain.top, 2)
    chain.kill("r2")
    await_tree("r1")


def test_a_replica_that_is_away_holds_back_no_compaction(chain, monkeypatch):
    applied_index = chain.status("r2")["applied_index"]
    chain["r2"].process.paused = True
    chain.pass_time(5)  # Until r2's stream closes, entries would still be buffered for it.
    for key in range(4):
        write_long_note(chain, "r1", key)
    compact(chain, monkeypatch, *chain.names, beyond=applied_index + 1)
    chain.kill("r1")  # r1 still has the entries.
    chain.start("r1")
    chain["r2"].process.resume()
    chain.assert_equal()
    assert copies(chain) == [1, 2]
