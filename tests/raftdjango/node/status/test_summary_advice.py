"""Following the advice that `summary.py` generates leads to a healthy cluster."""

from __future__ import annotations

import inspect
import re
from contextlib import suppress
from functools import partial

import pytest

from raftdjango.node.problems import ProblemKind
from raftdjango.node.status import summary
from tests.raftdjango.node.status.summary_cases import CASES
from tests.raftdjango.node.write_lock.slow_machines import keep_logs_off_the_loop
from tests.support.advice import await_health
from tests.support.node.members import formed, raftctl, transfer
from tests.support.waiting import wait_while

pytestmark = pytest.mark.extended


def await_advice(cluster, machine, command):
    """Wait until a machine shows a problem with this command, and return all of its problems."""
    problems = []

    def why_not():
        problems[:] = cluster.status(machine).get("health", {}).get("problems", ())
        shown = " ".join(f"{problem['text']} {problem['next_step']}" for problem in problems)
        is_advised = not command or re.search(rf"raftctl {command}\b", shown)
        return "" if shown and is_advised else shown or "no problem"

    wait_while(why_not, f"{machine} to advise {command!r}")
    return problems


def run_advised(cluster, machine, command):
    subcommand, _, node = command.partition(" ")
    raftctl(cluster, machine, subcommand, node=node)


@pytest.mark.parametrize("name", CASES)
def test_the_advice_ends_in_a_healthy_cluster(monkeypatch, name):
    monkeypatch.setattr("raftdjango.cli.commands.members.RESULT_TIMEOUT_S", 1.0)
    keep_logs_off_the_loop(monkeypatch)
    function, causes = CASES[name]
    seen = set()
    with formed(3) as cluster:
        transfer(cluster, "n1")
        cluster.settle()
        steps = function(cluster)
        command = None
        with suppress(StopIteration):
            while step := steps.send(command):
                seen |= {problem["code"] for problem in await_advice(cluster, *step)}
                command = partial(run_advised, cluster, *step)
        assert {cause.name.lower() for cause in causes} <= seen
        await_health(*(partial(cluster.status, member) for member in cluster.running))
        cluster.assert_equal()


def test_each_problem_of_the_summary_has_a_case():
    covered = {cause for _, causes in CASES.values() for cause in causes}
    detected = re.findall(r"create_problem\(\s*ProblemKind\.(\w+)", inspect.getsource(summary))
    assert detected
    assert {ProblemKind[name] for name in detected} - covered == set()
