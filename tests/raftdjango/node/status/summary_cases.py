"""A test case for each problem that `summary.py` detects.

A case is a generator. It causes the problem, and then yields a machine that shows the problem,
together with the command that the advice should recommend, if any. The `yield` returns a function
that runs this command, and the case then follows the advice.

`../test_advice.py` covers the problems that the nodes report themselves.
"""

from __future__ import annotations

from raftcore.messages import AppendEntries, Heartbeat, PreVote
from raftdjango.formats.wire.peer_pb2 import MemberReport
from raftdjango.node.problems import ProblemKind
from tests.raftdjango.node.guards.lost_writes import lose_writes, take_kept_rows
from tests.support.node.members import await_voters, join, raftctl, wipe
from tests.support.node.nodes import write
from tests.support.node.replicas import not_applying
from tests.support.simulated_nodes.clockwork import Event
from tests.support.waiting import wait_until

CASES = {}


def case(*causes):
    def register(function):
        CASES[function.__name__] = function, causes
        return function

    return register


def await_member(cluster, name, seen_by="n1", **fields):
    def found():
        rows = cluster.status(seen_by).get("members", ())
        return any(row["id"] == name and row.items() >= fields.items() for row in rows)

    wait_until(found, f"{name} to have {fields}")


def await_state(cluster, name, state):
    wait_until(lambda: cluster.status(name)["health"]["state"] == state, f"{name} to say {state}")


def lose(cluster, *kinds, to=None, sender=None):
    cluster.network.lose(
        lambda s, t, item: type(item) in kinds and to in (None, t) and sender in (None, s)
    )


@case(ProblemKind.DOWN)
def a_member_is_down_and_is_started(cluster):
    cluster.kill("n3")
    yield "n1", "replace n3"
    cluster.start("n3")


@case(ProblemKind.DOWN, ProblemKind.AWAITED)
def a_member_is_gone_and_is_replaced(cluster):
    wipe(cluster, "n3")
    (yield "n1", "replace n3")()
    await_voters(cluster, "n1", "n2")
    yield "n1", "remove n3"
    cluster.start("n3")
    await_voters(cluster, "n1", "n2", "n3")


@case(ProblemKind.DOWN)
def an_observer_is_gone_and_is_removed(cluster):
    join(cluster, "n4", observer=True)
    wipe(cluster, "n4")
    (yield "n1", "remove n4")()


@case(ProblemKind.AWAITED)
def an_awaited_machine_is_not_to_come(cluster):
    raftctl(cluster, "n1", "add", node="n4", url="http://n4:7001")
    (yield "n2", "remove n4")()


@case(ProblemKind.NO_MAJORITY)
def the_majority_is_down_and_is_started(cluster):
    cluster.kill("n2", "n3")
    yield "n1", "recover"
    cluster.start("n2", "n3")


@case(ProblemKind.NO_MAJORITY)
def the_majority_is_gone_and_the_last_member_recovers(cluster):
    write(cluster, cluster.client("n1"), 1)
    wipe(cluster, "n2", "n3")
    recover = yield "n1", "recover"
    cluster.stop("n1")
    recover()
    cluster.start("n1").await_ready("n1")
    for name in ("n2", "n3"):
        join(cluster, name)
    assert [key for key, _ in cluster.rows("n3")] == [1]


@case(ProblemKind.DISKS_HANG)
def the_disks_of_the_majority_hang(cluster):
    answer = Event()
    for name in ("n2", "n3"):
        directory = cluster.data_dir(name)
        cluster[name].before_io = lambda path, directory=directory: (
            path == directory and answer.wait()
        )
    writing = cluster.begin(write, cluster, cluster.client("n1"), 1)
    await_state(cluster, "n1", "read-only")
    yield "n1", ""
    answer.set()
    writing.result()


@case(ProblemKind.ELECTING, ProblemKind.NOT_ELECTED)
def an_election_does_not_end(cluster):
    lose(cluster, Heartbeat, AppendEntries, PreVote)
    for name in cluster.names:
        await_member(cluster, name, reason_code="no_leader")
    yield "n1", ""
    await_state(cluster, "n1", "read-only")
    yield "n1", ""
    cluster.network.heal()


@case(ProblemKind.NO_LEADER)
def a_member_does_not_hear_the_leader(cluster):
    lose(cluster, Heartbeat, AppendEntries, to="n3")
    await_member(cluster, "n3", reason_code="no_leader")
    yield "n1", ""
    cluster.network.heal()


@case(ProblemKind.UNHEARD)
def a_member_has_not_been_heard_yet(cluster):
    cluster.stop("n2")
    lose(cluster, MemberReport, to="n2", sender="n3")
    cluster.start("n2")
    await_member(cluster, "n3", seen_by="n2", state="unknown")
    yield "n2", ""
    cluster.network.heal()


@case(ProblemKind.BEHIND)
def a_member_is_behind(cluster):
    with not_applying(cluster, "n3"):
        write(cluster, cluster.client("n1"), 1)
        await_member(cluster, "n3", state="behind")
        yield "n1", ""


@case(ProblemKind.AWAITS_VOTE)
def an_observer_gets_its_vote_when_it_has_caught_up(cluster):
    join(cluster, "n4", observer=True)
    lose(cluster, AppendEntries, to="n4")
    raftctl(cluster, "n1", "promote", node="n4")
    await_member(cluster, "n4", wanted="voter", voter=False)
    yield "n1", ""
    cluster.network.heal()
    await_member(cluster, "n4", voter=True)


@case(ProblemKind.LEAVING)
def a_member_is_being_removed(cluster):
    join(cluster, "n4")
    await_voters(cluster, "n1", "n2", "n3", "n4")
    cluster.settle()
    # The leader removes a member only after applying the removal entry.
    with not_applying(cluster, "n1"):
        raftctl(cluster, "n2", "remove", node="n4")
        await_member(cluster, "n4", seen_by="n2", wanted="leaving")
        yield "n2", ""
    cluster.await_end("n4")


@case(ProblemKind.OTHER_HISTORY)
def a_member_with_other_writes_is_down(cluster):
    lose_writes(cluster)
    cluster.kill("n1")
    cluster.start("n1")
    await_member(cluster, "n1", seen_by="n2", reason_code="lost_writes")
    cluster.kill("n1")
    await_member(cluster, "n1", seen_by="n2", state="down")
    yield "n2", ""
    cluster.start("n1")
    (yield "n2", "resync n1")()
    take_kept_rows(cluster)


@case(ProblemKind.NO_STATUS)
def only_one_of_the_first_machines_runs(cluster):
    wipe(cluster, *cluster.names)
    cluster.pass_time(1)  # A message still in transit would reveal the former cluster.
    cluster.start("n1")
    yield "n1", ""
    cluster.start("n2", "n3")
