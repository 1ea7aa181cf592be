"""The advice that `summary.py` gives by itself is carried out, and ends in health.

A case causes the problem, yields a machine that shows it and the command that it must advise, if
any, and then does what the advice says. `test_advice.py` has the problems that nodes report.
"""

from __future__ import annotations

import ast
import inspect
import re
from functools import cache, partial

import pytest

from raftcore.messages import AppendEntries, Heartbeat, PreVote
from raftdjango.node.status import summary
from raftdjango.wire.peer_pb2 import MemberReport
from tests.advice import await_health
from tests.node.members import await_voters, formed, join, raftctl, transfer, wipe
from tests.node.nodes import write
from tests.node.replicas import not_applying
from tests.node.test_lost_writes import lose_writes
from tests.simulated_nodes.clockwork import Event
from tests.waiting import wait_until, wait_while
from tests.write_lock.slow_machines import keep_logs_off_the_loop

CASES = {}


def case(function):
    CASES[function.__name__] = function
    return function


def await_member(cluster, name, seen_by="n1", **facts):
    def found():
        rows = cluster.status(seen_by).get("members", ())
        return any(row["id"] == name and row.items() >= facts.items() for row in rows)

    wait_until(found, f"{name} to have {facts}")


def await_state(cluster, name, state):
    wait_until(lambda: cluster.status(name)["health"]["state"] == state, f"{name} to say {state}")


def lose(cluster, *kinds, to=None, sender=None):
    cluster.network.lose(
        lambda s, t, item: type(item) in kinds and to in (None, t) and sender in (None, s)
    )


@case
def a_member_is_down_and_is_started(cluster):
    cluster.kill("n3")
    yield "n1", "replace n3"
    cluster.start("n3")


@case
def a_member_is_gone_and_is_replaced(cluster):
    wipe(cluster, "n3")
    (yield "n1", "replace n3")()
    await_voters(cluster, "n1", "n2")
    yield "n1", "remove n3"
    cluster.start("n3")
    await_voters(cluster, "n1", "n2", "n3")


@case
def an_observer_is_gone_and_is_removed(cluster):
    join(cluster, "n4", observer=True)
    wipe(cluster, "n4")
    (yield "n1", "remove n4")()


@case
def an_awaited_machine_is_not_to_come(cluster):
    raftctl(cluster, "n1", "add", node="n4", url="http://n4:7001")
    (yield "n2", "remove n4")()


@case
def the_majority_is_down_and_is_started(cluster):
    cluster.kill("n2", "n3")
    yield "n1", "recover"
    cluster.start("n2", "n3")


@case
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


@case
def the_disks_of_the_majority_hang(cluster):
    answer = Event()
    for name in ("n2", "n3"):
        folder = cluster.data_dir(name)
        cluster[name].before_io = lambda path, folder=folder: path == folder and answer.wait()
    writing = cluster.begin(write, cluster, cluster.client("n1"), 1)
    await_state(cluster, "n1", "read-only")
    yield "n1", ""
    answer.set()
    writing.result()


@case
def an_election_does_not_end(cluster):
    lose(cluster, Heartbeat, AppendEntries, PreVote)
    for name in cluster.names:
        await_member(cluster, name, reason_code="no_leader")
    yield "n1", ""
    await_state(cluster, "n1", "read-only")
    yield "n1", ""
    cluster.network.mend()


@case
def a_member_does_not_hear_the_leader(cluster):
    lose(cluster, Heartbeat, AppendEntries, to="n3")
    await_member(cluster, "n3", reason_code="no_leader")
    yield "n1", ""
    cluster.network.mend()


@case
def a_member_has_not_been_heard_yet(cluster):
    cluster.stop("n2")
    lose(cluster, MemberReport, to="n2", sender="n3")
    cluster.start("n2")
    await_member(cluster, "n3", seen_by="n2", state="unknown")
    yield "n2", ""
    cluster.network.mend()


@case
def a_member_is_behind(cluster):
    with not_applying(cluster, "n3"):
        write(cluster, cluster.client("n1"), 1)
        await_member(cluster, "n3", state="behind")
        yield "n1", ""


@case
def an_observer_gets_its_vote_when_it_has_caught_up(cluster):
    join(cluster, "n4", observer=True)
    lose(cluster, AppendEntries, to="n4")
    raftctl(cluster, "n1", "promote", node="n4")
    await_member(cluster, "n4", wanted="voter", voter=False)
    yield "n1", ""
    cluster.network.mend()
    await_member(cluster, "n4", voter=True)


@case
def a_member_is_being_removed(cluster):
    join(cluster, "n4")
    await_voters(cluster, "n1", "n2", "n3", "n4")
    cluster.settle()
    with not_applying(cluster, "n1"):  # The leader carries a removal out when it has applied it.
        raftctl(cluster, "n2", "remove", node="n4")
        await_member(cluster, "n4", seen_by="n2", wanted="leaving")
        yield "n2", ""
    cluster.await_end("n4")


@case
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


@case
def only_one_of_the_first_machines_runs(cluster):
    wipe(cluster, *cluster.names)
    cluster.pass_time(1)  # A message that is still on its way would tell of the former cluster.
    cluster.start("n1")
    yield "n1", ""
    cluster.start("n2", "n3")


def await_advice(cluster, machine, command):
    """Wait until a machine shows a problem with this command, and return all of its problems."""
    problems = []

    def why_not():
        problems[:] = cluster.status(machine).get("health", {}).get("problems", ())
        shown = " ".join(f"{each['text']} {each['next_step']}" for each in problems)
        is_advised = not command or re.search(rf"raftctl {command}\b", shown)
        return "" if shown and is_advised else shown or "no problem"

    wait_while(why_not, f"{machine} to advise {command!r}")
    return problems


def run_advised(cluster, machine, command):
    verb, _, node = command.partition(" ")
    raftctl(cluster, machine, verb, node=node)


@cache
def carry_out(name) -> set[int]:
    """Run a case, and return the lines of `summary.py` that have made the problems that it saw."""
    lines, seen, make = {}, set(), summary._problem

    def make_and_note(*arguments, **options):
        problem = make(*arguments, **options)
        lines[problem["text"]] = inspect.currentframe().f_back.f_lineno
        return problem

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(summary, "_problem", make_and_note)
        patch.setattr("raftdjango.ops.verbs.members.RESULT_TIMEOUT_S", 1.0)
        keep_logs_off_the_loop(patch)
        with formed(3) as cluster:
            transfer(cluster, "n1")
            cluster.settle()
            steps = CASES[name](cluster)
            step = next(steps)
            while step:
                seen |= {lines[each["text"]] for each in await_advice(cluster, *step)}
                try:
                    step = steps.send(partial(run_advised, cluster, *step))
                except StopIteration:
                    step = None
            await_health(*(partial(cluster.status, each) for each in cluster.running))
            cluster.assert_equal()
    return seen


@pytest.mark.parametrize("name", CASES)
def test_the_advice_ends_in_a_healthy_cluster(name):
    assert carry_out(name)


def test_each_problem_of_the_summary_has_a_case():
    """Each call of `_problem` makes one, unless it passes a node's own problem on with `**`."""
    seen = set().union(*map(carry_out, CASES))
    calls = [
        each
        for each in ast.walk(ast.parse(inspect.getsource(summary)))
        if isinstance(each, ast.Call) and ast.unparse(each.func) == "_problem"
    ]
    own = [each for each in calls if all(keyword.arg for keyword in each.keywords)]
    assert own
    assert [ast.unparse(each) for each in own if each.lineno not in seen] == []
