"""The rule by which a stopping container waits. tests/system/containers runs real containers."""

import itertools
import json
import math
import threading

import pytest
from django.db import connection

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.hosting.container import linger as linger_module
from raftdjango.hosting.container import records
from raftdjango.hosting.container.linger import STOPPING, Linger, Voter, is_needed, list_voters
from raftdjango.ops.errors import UsageError
from tests.support.waiting import wait_until

STATES = ("up", "behind", "down")
NEVER = math.inf


def clusters(size):
    """Yield every combination of states and signals, including simultaneous signals."""
    options = [(state, at) for state in STATES for at in (1.0, 2.0, NEVER)]
    for choice in itertools.combinations_with_replacement(options, size):
        for order in (choice, choice[::-1]):
            yield [Voter(f"n{number}", *item) for number, item in enumerate(order)]


def running(voters):
    return [voter for voter in voters if voter.state != "down"]


def stopping(voters):
    return [voter for voter in running(voters) if voter.signaled_at < NEVER]


def lingering(voters):
    return [voter for voter in stopping(voters) if is_needed(voter.node, voters)]


@pytest.mark.parametrize("size", [3, 4, 5])
def test_the_voters_that_leave_never_take_the_majority_with_them(size):
    for voters in clusters(size):
        working = {voter for voter in voters if voter.state == "up"}
        if len(working) > size / 2 and stopping(voters) != running(voters):
            leaving = set(stopping(voters)) - set(lingering(voters))
            assert len(working - leaving) > size / 2, voters


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_nobody_lingers_in_vain(size):
    for voters in clusters(size):
        has_no_majority = len(running(voters)) <= size / 2
        is_full_stop = stopping(voters) == running(voters)
        steady = [voter for voter in voters if voter[1:] == ("up", NEVER)]
        can_spare_them = len(steady) > size / 2 or len(steady) == size - 1
        if has_no_majority or is_full_stop or can_spare_them:
            assert lingering(voters) == [], voters


@pytest.mark.parametrize(("signals", "node"), [((1, 2), "b"), ((2, 1), "a"), ((1, 1), "b")])
def test_of_two_stopping_voters_only_the_later_one_waits(signals, node):
    voters = [Voter("a", "up", signals[0]), Voter("b", "up", signals[1]), Voter("c", "up")]
    assert [voter.node for voter in lingering(voters)] == [node]


def test_a_voter_waits_until_the_returning_one_has_caught_up():
    def waits(state):
        return is_needed("a", [Voter("a", "up", 1), Voter("b", state), Voter("c", "up")])

    assert list(map(waits, ["down", "unknown", "not-ready", "behind"])) == [True] * 4
    assert not waits("up")


def test_a_voter_whose_own_record_has_not_arrived_goes_last():
    assert is_needed("a", [Voter("a", "up"), Voter("b", "up", 1), Voter("c", "up")])
    assert not is_needed("a", [Voter("a", "up"), Voter("b", "up"), Voter("c", "up")])


def test_a_node_without_a_vote_is_not_needed():
    assert not is_needed("x", [Voter("a", "up"), Voter("b", "down"), Voter("c", "up")])


def test_an_empty_node_is_not_needed():
    states = {"a": "not-ready", "b": "unknown", "c": "unknown"}
    rows = [{"id": node, "state": states[node], "voter": True, "uptime_s": 3} for node in states]
    assert is_needed("a", list_voters({"members": rows, "cluster_id": "0f"}, {}, now=1000))
    assert not is_needed("a", list_voters({"members": rows, "cluster_id": ""}, {}, now=1000))


def test_the_record_of_an_earlier_container_is_ignored():
    rows = [
        {"id": "stopping", "state": "up", "voter": True, "uptime_s": 500},
        {"id": "replaced", "state": "up", "voter": True, "uptime_s": 3},
        {"id": "joining", "state": "up", "voter": False, "uptime_s": 3},
    ]
    voters = list_voters({"members": rows}, {"stopping": 990, "replaced": 990}, now=1000)
    assert voters == [Voter("stopping", "up", 990), Voter("replaced", "up")]


@pytest.mark.django_db(transaction=True)
def test_the_times_follow_the_order_of_the_commits():
    records.create_table()
    with connection.cursor() as cursor:
        try:
            for node, signaled_at in [("a", 1.8e9 + 2), ("b", 1.8e9 + 1), ("c", 1.8e9 + 3)]:
                records.write_latest_time(STOPPING, node, signaled_at)
            cursor.execute("SELECT value FROM raft_container ORDER BY name")
            times = [json.loads(value) for (value,) in cursor.fetchall()]
        finally:
            cursor.execute("DROP TABLE raft_container")
    assert times[0] == 1.8e9 + 2 < times[1] < times[2] == 1.8e9 + 3


@pytest.mark.parametrize(("other_state", "waits"), [("up", True), ("down", False)])
def test_a_voter_stays_until_the_others_can_know_of_its_stop(
    monkeypatch, settings, other_state, waits
):
    nodes = {f"n{n}": f"http://127.0.0.1:{n}" for n in (1, 2, 3)}
    settings.RAFTDJANGO = {"NODE_ID": "n1", "NODES": nodes}
    voters = [Voter("n1", "up"), Voter("n2", other_state), Voter("n3", other_state)]
    lock_is_free = threading.Event()
    decisions = []

    def write(*arguments):
        if not lock_is_free.is_set():
            raise ClusterUnavailable("A migration has the write lock.")

    def decide(rule):
        decisions.append(rule("n1", voters))
        return decisions[-1]

    monkeypatch.setenv("RAFTDJANGO_LINGER_S", "3600")
    monkeypatch.setattr(linger_module, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(linger_module, "is_this_node_needed", decide)
    monkeypatch.setattr(records, "read", lambda prefix: {"image": None})
    monkeypatch.setattr(records, "write_latest_time", write)
    linger = Linger()
    try:
        linger.begin()
        wait_until(lambda: len(decisions) > 5, "several decisions")
        assert linger.is_active == waits
        lock_is_free.set()
        wait_until(lambda: not linger.is_active, "the stop")
    finally:
        linger.end()
        for thread in threading.enumerate():
            if thread.name == "linger":
                thread.join()


def test_the_default_is_not_to_linger(monkeypatch, settings):
    settings.RAFTDJANGO = {"NODES": {f"n{n}": f"http://127.0.0.1:{n}" for n in (1, 2, 3)}}
    monkeypatch.delenv("RAFTDJANGO_LINGER_S", raising=False)
    linger = Linger()
    linger.begin()
    assert not linger.is_active


def test_an_invalid_limit_names_the_variable(monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_LINGER_S", "1m")
    with pytest.raises(UsageError, match="RAFTDJANGO_LINGER_S must be a whole number"):
        Linger()
