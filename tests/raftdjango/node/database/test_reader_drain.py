"""A node empties its `-wal` file although readers always overlap, and reports an endless reader."""

from __future__ import annotations

from contextlib import closing, contextmanager
from functools import partial
from random import Random

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.node.database import reader_drain, wal_truncation
from raftdjango.node.problems import ProblemKind
from tests.raftdjango.node.database.wal_files import open_reader, wal_bytes
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.node.members import formed
from tests.support.node.nodes import GROUP
from tests.support.node.notes import ENOUGH, Notes, first_index
from tests.support.node.replicas import add_chain
from tests.support.simulated_nodes.clockwork import the_loop
from tests.support.sweeps import sweep_seeds
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("small_logs")]

LIMIT_BYTES = 1_000_000


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(wal_truncation, "WAL_SIZE_LIMIT_BYTES", LIMIT_BYTES)
    with formed(2) as cluster:
        yield cluster
        cluster.assert_equal()


@contextmanager
def overlapping_readers(cluster, name: str, random: Random, longest_s: float):
    """Keep four readers open at all times. Each one checks that its snapshot never changes."""
    goes_on = True

    def read() -> None:
        while goes_on:
            with closing(open_reader(cluster, name)) as reader:
                before = reader.execute("SELECT count(*) FROM note").fetchall()
                cluster.pass_time(random.uniform(longest_s / 2, longest_s))
                assert reader.execute("SELECT count(*) FROM note").fetchall() == before

    readers = [cluster.begin(read) for _ in range(4)]
    yield
    goes_on = False
    for reader in readers:
        reader.result()


def timed_write(notes: Notes, pause_s: float = 0.03) -> float:
    """Write a note, pause briefly, and return how long the write took in simulated time."""
    started_at = the_loop().time()
    notes.write()
    duration_s = the_loop().time() - started_at
    notes.cluster.pass_time(pause_s)
    return duration_s


def is_drain_requested(cluster, name: str) -> bool:
    return (cluster.settings(name).group_dir(GROUP) / layout.DRAIN_REQUEST).exists()


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["n2", "r1"])
@sweep_seeds(10, quick=1)
def test_the_files_stay_bounded_beside_overlapping_readers(cluster, name, seed):
    random = Random(seed)
    add_chain(cluster, cluster.followers()[0], "r1")
    notes = Notes(cluster, name)
    with overlapping_readers(cluster, name, random, random.uniform(0.1, 0.5)):
        for _ in range(8 * ENOUGH):
            assert timed_write(notes) < reader_drain.HOLD_S
            assert wal_bytes(cluster, name) < 1.5 * LIMIT_BYTES
        assert first_index(cluster, "n2") > 4 * ENOUGH
        assert cluster.status(name)["health"]["state"] == "healthy"
    notes.assert_everywhere()


@pytest.mark.parametrize("pause_s", [0.05, 0.2])
@sweep_seeds(10, quick=1)
def test_readers_that_outlast_the_usual_hold_are_drained_below_twice_the_limit(
    cluster, pause_s, seed
):
    notes = Notes(cluster, "n2")
    with overlapping_readers(cluster, "n2", Random(seed), 2):
        for _ in range(12 * ENOUGH):
            notes.write()
            cluster.pass_time(pause_s)
            assert wal_bytes(cluster, "n2") < 2 * LIMIT_BYTES


@pytest.mark.parametrize(("name", "pause_s", "delays"), [("n2", 0.03, 2), ("r1", 0.3, 1)])
@carries_out(ProblemKind.LONG_READER)
def test_an_endless_reader_is_reported_and_delays_at_most_two_writes(
    cluster, name, pause_s, delays
):
    add_chain(cluster, cluster.followers()[0], "r1")
    notes = Notes(cluster, name)
    get_status = partial(cluster.status, "r1" if name == "r1" else "n1")
    with closing(open_reader(cluster, name)):
        durations_s = [timed_write(notes, pause_s) for _ in range(4 * ENOUGH)]
        advice = await_problem(ProblemKind.LONG_READER, get_status)
        assert name in advice
        assert "stop or restart that process" in advice
        durations_s += [timed_write(notes) for _ in range(2 * ENOUGH)]
        assert sum(duration_s > 0.5 for duration_s in durations_s) == delays
        assert is_drain_requested(cluster, name)
    await_health(get_status)
    assert wal_bytes(cluster, name) < LIMIT_BYTES
    assert not is_drain_requested(cluster, name)


def test_the_request_of_a_killed_raftnode_is_withdrawn(cluster):
    with closing(open_reader(cluster, "n2")):
        Notes(cluster, "n1").write(5 * ENOUGH)
        wait_until(lambda: is_drain_requested(cluster, "n2"), "the request")
        cluster.kill("n2")
        (cluster.settings("n2").group_dir(GROUP) / layout.DRAIN_REQUEST).touch()
    cluster.start("n2").await_ready("n2")
    wait_until(lambda: not is_drain_requested(cluster, "n2"), "the end of the request")
