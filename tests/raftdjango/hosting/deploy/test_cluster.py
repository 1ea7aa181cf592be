import pytest

from raftdjango.hosting.deploy import cluster


def status(states, observers=()):
    members = [
        {"id": f"n{number}", "state": state, "voter": f"n{number}" not in observers}
        for number, state in enumerate(states.split(), 1)
    ]
    return {"cluster_id": "c", "members": members, "health": {"summary": ""}}


@pytest.mark.parametrize(
    ("statuses", "is_safe"),
    [
        ({}, False),
        ({"default": status("up up up")}, True),
        ({"default": status("not-ready up up")}, True),
        ({"default": status("up up behind")}, False),
        ({"default": status("up up up up down")}, True),
        ({"default": status("up up up down")}, False),
        ({"default": status("up up down up", observers=["n4"])}, False),
        ({"default": status("up up up down", observers=["n1"])}, True),
        ({"default": status("up up up"), "other": status("up down up")}, False),
        ({"default": status("up up up"), "new": status("up down") | {"being_added": True}}, True),
    ],
)
def test_restart_needs_a_majority_of_other_voters_in_every_database(statuses, is_safe):
    assert (cluster.restart_problem(statuses, "n1") is None) == is_safe


def test_unlisted_members():
    assert cluster.unlisted_members({"default": status("up up")}, {"n1": ""}) == ["n2"]
