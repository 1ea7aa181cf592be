"""Tests that `why_unsettled()` describes what a node has not applied or reported yet."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_while, why_unsettled


@pytest.fixture
def statuses() -> dict[str, dict]:
    """Two members and a replica that have settled at index 7."""
    common = {"ready": True, "not_ready_reason": "why", "leader": "n1", "term": 2}
    common |= {"applied_index": 7, "last_index": 7, "replicas": {"count": 1}, "members": []}
    row = {"match_index": 7, "lag": 0, "state": "up", "problems": []}
    row |= {"wanted": "voter", "voter": True}
    return {
        name: common | {"role": role, "members": [row | {"id": "n1"}, row | {"id": "n2"}]}
        for name, role in {"n1": "leader", "n2": "follower"}.items()
    } | {"r1": common | {"role": "replica"}}


def test_why_unsettled_is_empty_only_if_all_nodes_answer_and_include_the_leader(statuses):
    assert why_unsettled(statuses) == ""
    assert why_unsettled(statuses | {"n2": {}}) == "n2 does not answer"
    assert "no leader among them" in why_unsettled({"n2": statuses["n2"]})


@pytest.mark.parametrize(
    ("name", "change", "reason"),
    [
        ("n2", {"ready": False}, "n2 is not ready: why"),
        ("n2", {"leader": "n2"}, "no leader"),
        ("n1", {"role": "follower"}, "no leader"),
        ("n2", {"term": 1}, "n2 is in term 1"),
        ("n1", {"last_index": 8}, "n1 has applied 7 of n1's 8"),
        ("r1", {"applied_index": 6}, "r1 has applied 6"),
        ("n2", {"members": []}, "n2 does not list n1"),
        ("n2", {"replicas": {"count": 0}}, "n2 knows of 0 of the 1 replicas"),
    ],
)
def test_why_unsettled_names_a_lagging_node(statuses, name, change, reason):
    statuses[name] |= change
    assert reason in why_unsettled(statuses)


@pytest.mark.parametrize(
    "change",
    [{"match_index": 6}, {"lag": 1}, {"state": "down"}, {"problems": ["old"]}, {"voter": False}],
)
def test_why_unsettled_names_an_outdated_member_report(statuses, change):
    statuses["n1"]["members"][1] |= change
    assert why_unsettled(statuses).startswith("n1 shows n2 with")


def test_wait_while_timeout_includes_the_last_reason():
    with pytest.raises(AssertionError, match="waited 0 s for calm: n2 does not answer"):
        wait_while(lambda: "n2 does not answer", "calm", timeout_s=0)
