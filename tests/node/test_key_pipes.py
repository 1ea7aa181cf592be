"""Keys that workers take from pipes: each once, in order, and never of a lease that is void."""

from __future__ import annotations

import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from raftdjango.client import key_pipes
from raftdjango.client.key_pipes import KEYS_MAX, PIPES_MAX, KeyPipes
from raftdjango.writeset import BlindInsert, WriteSet
from tests.node.nodes import NOTES, PATIENCE_S, Cluster, command, make_table
from tests.node.test_leases import Log


@pytest.fixture
def pipes(tmp_path):
    with closing(KeyPipes(tmp_path)) as pipes:
        yield pipes


@pytest.fixture
def take(tmp_path):
    return partial(key_pipes.take, str(tmp_path), table="t", after=0)


@pytest.mark.parametrize("seed", range(5))
def test_pipe_and_requests_give_one_rising_sequence(pipes, take, seed):
    log, rng, given, piped = Log(pipes), random.Random(seed), [], 0
    for index in range(1, 3000):
        if rng.random() < 0.003:
            given.append(log.next_key)  # The applier gives one to a single row.
            log.next_key += 1
            log.leases.overtaken({"t": index})
        elif rng.random() < 0.9 and (key := take()):
            given.append(key)
            piped += 1
        else:
            got = log.lease(rng.choice([1, 1, 7]))
            while not got:
                log.grant(index)
            given += got[0]
    assert given == sorted(set(given))
    assert piped > 2000


def test_a_request_leaves_no_gap(pipes, take):
    log = Log(pipes)
    got = log.lease(1)
    log.grant()
    assert [*got[0], take(), take(), *log.lease(3)[0], take()] == [1, 2, 3, 4, 5, 6, 7]


def test_a_lease_that_is_overtaken_in_its_own_batch_is_not_offered(pipes, take):
    log = Log(pipes)
    got = log.lease(1)
    log.leases.overtaken({"t": 6})
    log.grant(5)
    assert got == [range(1, 2)]
    assert take() == 0


def test_keys_of_a_lease_before_a_change_of_the_schema_are_not_taken(pipes, take):
    pipes.offer("t", range(1, 10), 5)
    assert take(after=4) == 1
    assert take(after=5) == 0


def test_readers_side_by_side_get_different_keys(pipes, take):
    with ThreadPoolExecutor(8) as threads:
        for first in range(1, 20 * KEYS_MAX, KEYS_MAX):
            assert pipes.offer("t", range(first, 10**9), 1) == KEYS_MAX
            taken = threads.map(lambda _: take(), range(KEYS_MAX + 8))
            assert sorted(filter(None, taken)) == list(range(first, first + KEYS_MAX))


def test_any_name_has_a_pipe_of_its_own_up_to_a_limit(pipes, take, tmp_path):
    names = [f"../a/{number} é\0" for number in range(PIPES_MAX + 1)]
    offered = [pipes.offer(name, range(key, key + 1), 1) for key, name in enumerate(names, 1)]
    assert offered == [1] * PIPES_MAX + [0]
    assert [take(table=name) for name in names] == [*range(1, PIPES_MAX + 1), 0]
    pipes.close()
    assert list(tmp_path.iterdir()) == []
    assert pipes.offer("t", range(1, 9), 1) == 0


def test_without_pipes_the_node_gives_all_keys(pipes, take, tmp_path):
    shutil.rmtree(tmp_path)
    log = Log(pipes)
    log.lease(1)
    log.grant()
    assert take() == 0
    assert log.lease(1) == [range(2, 3)]


def test_a_new_node_removes_what_a_killed_one_has_left(pipes, take, tmp_path):
    pipes.offer("t", range(1, 10), 1)
    with closing(KeyPipes(tmp_path)) as new:
        assert take() == 0
        new.offer("t", range(50, 60), 2)
        assert take() == 50


def test_a_file_in_the_place_of_a_pipe_gives_no_key(pipes, take, tmp_path):
    """A copy of the folder may have made one, and reading takes nothing out of a file."""
    pipes.offer("t", range(1, 10), 1)
    (path,) = tmp_path.iterdir()
    path.unlink()
    path.write_bytes(key_pipes.RECORD.pack(1, 1))
    assert take() == 0


def test_a_block_gets_no_lower_key_than_a_row_that_was_created_before():
    with Cluster() as cluster:
        cluster.start()
        client = cluster.client(name := cluster.leader())
        cluster.level()
        version = make_table(client)
        first = client.lease_keys("note", 1, timeout_s=PATIENCE_S, after=version)[0]
        cluster.status(name)  # The node offers keys after it has answered.
        assert client.offered_key("note", after=version) == first + 1
        create = BlindInsert(NOTES, (1,), ("x",), (0,), without_key=True)
        client.propose(*command(WriteSet(version, (create,)), client=client), timeout_s=PATIENCE_S)
        assert client.offered_key("note", after=version) == 0
        cluster.stop(name)
        assert not list(cluster.settings(name).group_dir("default").glob("keys-*"))
