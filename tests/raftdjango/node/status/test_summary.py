"""Tests of the health summary and the actions offered in each state of a cluster."""

from __future__ import annotations

import re

import pytest

from raftdjango.admin.actions import available_offers
from raftdjango.formats.wire.status import MemberState, health_label
from raftdjango.node.problems import ProblemKind
from raftdjango.node.status.condition import APPLY_DELAY_THRESHOLD_S, ApplyDelay
from raftdjango.node.status.summary import summarize
from raftdjango.ops.health.overview import Overview
from raftdjango.utils.advice import CONTAINER, OWN_TOOLS, SERVER
from tests.support.advice import write_for
from tests.support.fake_status import not_ready, own_report

LATE = {"late": True}
DOWN = {"state": "down"}
OBSERVER = {"voter": False, "wanted": "observer"}
NO_LEADER = not_ready(ProblemKind.NO_LEADER, "no leader is known") | {"role": "candidate"}
DIFFERS = not_ready(ProblemKind.DIFFERS, "its database differs in shop_item")
FULL = not_ready(ProblemKind.DISK_FULL, "the disk is full; it goes on by itself")
HUNG = not_ready(ProblemKind.DISK_HANGS, "the disk has not answered for 6 s")
STUCK = {"stuck_warning": "No member has applied entry 9 yet, and later writes wait for it."}
ENTRY = {"index": 9, "tables": ["shop_item"], "members": dict.fromkeys(("n1", "n2"), "applying")}


def cluster(size=3, *, leader="n1", read_only=False, **changes):
    """Return n1's status. `changes` maps member ids to overrides of their status and row."""
    rows = []
    for name in (f"n{number + 1}" for number in range(size)):
        own = {"node": name, **changes.get(name, {})}
        row = {"id": name, "voter": True, "wanted": "voter"}
        row["role"] = "leader" if name == leader else "follower"
        rows.append(row | own_report(own, is_behind=own.get("late", False)) | own)
    status = {"node": "n1", "cluster_id": "c", "level": 8, "expected": {}, "members": rows}
    status |= {"leader": leader, "read_only": read_only, **changes.get("n1", {})}
    status["ready"] = rows[0]["state"] == MemberState.UP
    return status | {"health": summarize(status)}


@pytest.mark.parametrize(
    ("status", "survives", "beginning"),
    [
        (cluster(1), 0, "Healthy: The cluster runs on one machine, and does not yet survive"),
        (
            cluster(1, n1={"address": "http://127.0.0.1:7001"}),
            0,
            "Healthy: The cluster runs on one machine.",
        ),
        (cluster(3, n3=OBSERVER), 0, "Healthy: Writes will stop if n1 or n2 fails."),
        (cluster(4), 1, "Healthy: The cluster can survive the loss of 1 more machine."),
        (cluster(5), 2, "Healthy: The cluster can survive the loss of 2 more machines."),
        (cluster(5, n4=OBSERVER, n5=OBSERVER), 1, "Healthy"),
        (cluster(5, n4=DOWN), 1, "Degraded: n4 is down."),
        (cluster(4, n4=OBSERVER | DOWN), 1, "Degraded: n4 is down."),
        (cluster(n2=LATE), 0, "Degraded: n2 is behind."),
        (cluster(n2=LATE, n3=DIFFERS), 0, "Degraded: n3 is not ready: its database"),
        (
            cluster(n3={"disk_low": "nearly full"}),
            1,
            "Degraded: n3: nearly full. Free up disk space",
        ),
        (cluster(4, n4={"voter": False}), 1, "Degraded: n4 will become a voter"),
        (cluster(n2=NO_LEADER), 0, "Degraded: n2 has no contact with the leader."),
        (cluster(leader=None, n1=NO_LEADER), 0, "Degraded: Writes are paused while"),
        (cluster(leader=None, read_only=True), 0, "Unavailable: No leader has been elected."),
        (cluster(n2=DOWN, n3=DOWN), 0, "Unavailable: n2 and n3 are down or unreachable"),
        (cluster(n2=HUNG), 0, "Degraded: n2 is not ready: the disk has not answered"),
        (cluster(n2=HUNG, n3=HUNG), 0, "Unavailable: n2 and n3 cannot write to disk"),
        (cluster(n2=HUNG, n3=DOWN), 0, "Unavailable: n2 cannot write to disk"),
        (cluster(n1=FULL, n2=FULL, n3=FULL), 0, "Unavailable: n1 is not ready: the disk is full"),
        (cluster(n2=LATE | STUCK), 1, "Degraded: No member has applied entry 9"),
        (
            cluster(2, n1={"expected": {"n3": "http://n3"}}),
            0,
            "Degraded: n3 has not joined the cluster yet.",
        ),
        (cluster(1, n1={"cluster_id": ""}), 0, "Down: n1 is not ready"),
        # The cluster id is None in a project's own tests.
        (cluster(1, n1={"cluster_id": None}), 0, "Healthy"),
    ],
)
def test_summary_state_and_fault_tolerance_match_cluster_status(status, survives, beginning):
    health = status["health"]
    assert health["summary"].startswith(beginning)
    assert health_label(health["state"]) == beginning.partition(":")[0]
    assert health["survives"] == survives


@pytest.mark.parametrize(
    ("status", "impact"),
    [
        (cluster(n2=DOWN), "Writes still work, but they will stop if n1 or n3 fails."),
        (cluster(n2=LATE), "Writes still work, but they may stop if another machine fails."),
        (
            cluster(5, n4=DOWN),
            "Writes still work. The cluster can survive the loss of 1 more machine.",
        ),
        (cluster(), None),
        (cluster(leader=None, n1=NO_LEADER), None),
        (cluster(n2=LATE | STUCK), None),
        (cluster(n2=DOWN, n3={"state": "unknown"}), None),
        (cluster(n2=DOWN, n3=DOWN), None),
    ],
)
def test_degraded_cluster_says_whether_writes_work_and_survive_the_next_failure(status, impact):
    assert status["health"].get("impact") == impact


def test_differently_worded_reports_of_a_stuck_entry_are_one_cause():
    reworded = {"stuck_warning": "Entry 9 is stuck."}
    status = cluster(leader=None, read_only=True, n1=FULL, n2=STUCK, n3=reworded)
    codes = [problem["code"] for problem in status["health"]["problems"]]
    assert codes == ["stuck_entry", "disk_full"]


def test_deployed_site_is_advised_to_replace_a_machine_with_a_deploy(monkeypatch):
    write_for(monkeypatch, SERVER)
    health = str(cluster(n3=DOWN)["health"])
    assert "raftdjango start --site shop.qa --node n3" in health
    assert re.search(r"an empty machine and run .?'raftdjango deploy --site shop.qa", health)
    assert "raftctl" not in health


def test_a_container_is_never_advised_to_deploy(monkeypatch):
    write_for(monkeypatch, CONTAINER)
    (problem,) = cluster(n3=DOWN)["health"]["problems"]
    assert problem["next_step"] == (
        "Start its container. If the machine is permanently lost, start its container with an "
        "empty volume."
    )


@pytest.mark.parametrize(
    ("reader", "step"),
    [
        (SERVER, "lost, run 'raftdjango recover --site shop.qa --node n1' on your computer."),
        (CONTAINER, "lost, run 'raftdjango recover'."),
        (OWN_TOOLS, "lost, stop the remaining raftnodes and run 'manage.py raftctl recover'."),
    ],
)
def test_the_advice_without_a_majority_is_the_guides_command(monkeypatch, reader, step):
    write_for(monkeypatch, reader)
    health = cluster(leader=None, n2=DOWN, n3=DOWN)["health"]
    assert health["problems"][0]["next_step"].endswith(step)


def test_no_replacement_is_advised_that_could_not_be_committed():
    assert "raftctl replace n3" in str(cluster(n3=DOWN)["health"])
    assert "replace" not in str(cluster(n2=DOWN, n3=DOWN)["health"])
    assert "replace" not in str(cluster(n1=FULL, n2=FULL, n3=DOWN)["health"])


@pytest.mark.parametrize(
    ("delay_s", "is_late"), [(0, False), (2, False), (2 * APPLY_DELAY_THRESHOLD_S, True)]
)
@pytest.mark.parametrize("writes_a_second", [1, 10_000])
def test_a_steady_delay_gives_a_steady_state_at_any_load(writes_a_second, delay_s, is_late):
    lateness = ApplyDelay()
    lag = delay_s * writes_a_second
    found = [
        lateness.is_late(now, now * writes_a_second, now * writes_a_second - lag)
        for now in range(100, 160)
    ]
    assert set(found[10:]) == {is_late}


def actions(status, local_problem=""):
    found = available_offers(Overview("default", status, "n1", local_problem))
    return {f"{action.subcommand} {action.node}".strip() for action in found} - {"backup"}


def test_a_healthy_cluster_offers_no_replacement():
    assert actions(cluster(n3=OBSERVER)) == {
        *("transfer n2", "promote n3", "add", "verify"),
        *(f"{subcommand} n{number}" for subcommand in ("resync", "remove") for number in (1, 2, 3)),
    }


def test_a_dead_member_can_be_replaced_but_cannot_lead_and_the_others_cannot_be_removed():
    assert actions(cluster(n3=DOWN)) == {
        *("transfer n2", "replace n3", "remove n3", "resync n1", "resync n2", "add", "verify")
    }


def test_a_machine_that_cannot_commit_offers_only_to_resync():
    assert actions(cluster(n1=DIFFERS, n3=DOWN)) == {"resync n1"}
    assert actions(cluster(n1=DOWN), "It is not running.") == {"resync n2", "resync n3"}
    assert actions(cluster(leader=None, n1=NO_LEADER, n2=DOWN, n3=DOWN)) == set()


def test_a_stuck_entry_can_be_rejected_unless_a_member_may_have_applied_it():
    assert "reject" in actions(cluster(n1={"stuck_entry": ENTRY}))
    for progress in ("applied", "silent"):
        stuck = ENTRY | {"members": {"n1": "applying", "n2": progress}}
        assert "reject" not in actions(cluster(n1={"stuck_entry": stuck}))
