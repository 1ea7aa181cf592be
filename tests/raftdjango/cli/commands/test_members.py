"""`raftctl` proposes membership changes, and rejects unsafe changes before proposing them."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from django.core.management import CommandError, call_command

from raftdjango.cli.commands import members
from raftdjango.formats.entries import ChangeMember, MemberRole, TransferLeadership
from raftdjango.node.problems import ProblemKind
from tests.support.fake_status import (
    CLOSED_STATUS,
    LEADER_STATUS,
    FakeClient,
    not_ready,
    raftnode_says,
    with_health,
)

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:Overriding setting DATABASES"),
]


def cluster(**changes: dict[str, Any]) -> dict[str, Any]:
    """Return the leader's status for three healthy members, with `changes` to their rows by id."""
    rows = [
        {
            **row,
            "member": row["id"],
            "voter": True,
            "wanted": "voter",
            "lag": 0,
            "last_contact_ms": 10,
            **changes.get(row["id"], {}),
        }
        for row in LEADER_STATUS["members"]
    ]
    return {**LEADER_STATUS, "level": 3, "expected": {}, "members": rows}


SILENT = {"last_contact_ms": 60_000}
WAITING = {"cluster_id": None, **not_ready(ProblemKind.LEFT_OUT, "it waits to be let in")}


@pytest.fixture(autouse=True)
def proposed(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """Collect the proposed entries instead of committing them, and do not wait for their result."""
    bodies: list[Any] = []
    monkeypatch.setattr(members, "propose", lambda alias, body: bodies.append(body))
    monkeypatch.setattr(members, "RESULT_TIMEOUT_S", 0)
    yield bodies


def raftctl(status: dict[str, Any], *arguments: str) -> str:
    out = io.StringIO()
    with raftnode_says(status):
        call_command("raftctl", *arguments, "--database=default", stdout=out, no_color=True)
    return out.getvalue().strip()


def error_message(status: dict[str, Any], *arguments: str) -> str:
    with pytest.raises(CommandError) as caught:
        raftctl(status, *arguments)
    assert caught.value.returncode == 1
    return str(caught.value)


def test_a_new_machine_may_join(proposed: list[Any]) -> None:
    output = raftctl(cluster(), "add", "n4", "http://10.0.0.4:7001/")
    assert output == "Node n4 may now join the cluster. Start its raftnode."
    assert proposed == [ChangeMember("n4@", "http://10.0.0.4:7001", role=MemberRole.EXPECTED)]


def test_a_machine_that_is_gone_is_replaced(proposed: list[Any]) -> None:
    raftctl(cluster(n3=SILENT), "replace", "n3")
    assert proposed == [ChangeMember("n3@", "http://127.0.0.1:7003", role=MemberRole.EXPECTED)]


def test_replace_explains_how_to_keep_an_observer_from_voting() -> None:
    observer = SILENT | {"voter": False, "wanted": "observer"}
    assert "--join --observer" in raftctl(cluster(n3=observer), "replace", "n3")
    assert "--observer" not in raftctl(cluster(n3=SILENT), "replace", "n3")


def test_remove_does_not_count_a_replaced_voter_as_running() -> None:
    status = cluster(n3=SILENT | {"wanted": "leaving"})
    status["members"].append(cluster(n3={"member": "n3@1234abcd", "voter": False})["members"][2])
    assert "unreachable or behind: n3." in error_message(status, "remove", "n2")


def test_replace_waits_until_a_stopped_member_is_seen_as_down(proposed: list[Any]) -> None:
    statuses = [cluster(), cluster(), cluster(n3=SILENT)]
    with mock.patch.object(FakeClient, "status", side_effect=map(with_health, statuses)):
        raftctl(cluster(), "replace", "n3")
    assert proposed == [ChangeMember("n3@", "http://127.0.0.1:7003", role=MemberRole.EXPECTED)]


def test_status_of_a_closed_database_is_not_used_to_judge_members(
    proposed: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "polling", lambda seconds: range(2))

    def closing(status: dict[str, Any]) -> Any:
        statuses = map(with_health, [status, CLOSED_STATUS, status])
        return mock.patch.object(FakeClient, "status", side_effect=statuses)

    with closing(cluster()):
        assert "n2 is running and in sync" in error_message(cluster(), "replace", "n2")
    assert proposed == []
    with closing(cluster()):
        assert raftctl(cluster(), "remove", "n2") == "Node n2 is being removed."
    with closing(cluster(n2={"voter": False})):
        assert "as soon as it has caught up" in raftctl(cluster(), "promote", "n2")
    assert "it reopens its database" in error_message(
        CLOSED_STATUS, "remove", "n2", "--timeout", "0.1"
    )


def test_remove_maps_node_id_to_raft_member_id(proposed: list[Any]) -> None:
    raftctl(cluster(n3={"member": "n3@1234abcd"}), "remove", "n3")
    assert proposed == [ChangeMember("n3@1234abcd", role=MemberRole.LEAVING)]


def test_remove_withdraws_permission_to_join(proposed: list[Any]) -> None:
    status = {**cluster(), "expected": {"n4": "http://10.0.0.4:7001"}}
    assert "n4" in raftctl(status, "members")
    assert raftctl(status, "remove", "n4") == "Node n4 is no longer allowed to join."
    assert proposed == [ChangeMember("n4@", role=MemberRole.GONE)]


def test_promote_makes_an_observer_a_voter(proposed: list[Any]) -> None:
    raftctl(cluster(n3={"voter": False, "wanted": "observer"}), "promote", "n3")
    assert proposed == [ChangeMember("n3", role=MemberRole.VOTER)]


@pytest.mark.parametrize(
    ("status", "arguments", "reason"),
    [
        (cluster(), ["add", "n3", "http://a:1"], "raftctl replace n3"),
        (cluster(), ["add", "n 4", "http://a:1"], "not a valid node ID"),
        (cluster(), ["add", "n4", "10.0.0.4"], "not a valid node address"),
        (cluster(), ["add", "n4", "http://127.0.0.1:7002/"], "already the address of node n2"),
        (cluster(), ["remove", "n9"], "members are: n1, n2, n3"),
        (cluster(n3=SILENT), ["remove", "n2"], "unreachable or behind: n3."),
        (cluster(n3={"lag": 100_000}), ["remove", "n2"], "unreachable or behind: n3."),
        (cluster(n3={"last_contact_ms": None}), ["remove", "n2"], "unreachable or behind: n3."),
        (cluster(), ["replace", "n2"], "running and in sync"),
        (cluster(), ["promote", "n2"], "already a voter"),
        (cluster(n2={"voter": False}), ["transfer", "n2"], "raftctl promote n2"),
        (cluster(n2=SILENT), ["transfer", "n2"], "Start its raftnode first"),
        ({**cluster(), "level": 2}, ["remove", "n2"], "latest release"),
        ({**cluster(), "level": 1, **WAITING}, ["replace", "n3"], "it waits to be let in"),
        ({**cluster(), "leader": None, **WAITING}, ["replace", "n3"], "it waits to be let in"),
        ({**cluster(), "members": cluster()["members"][:1]}, ["remove", "n1"], "only voter"),
    ],
)
def test_invalid_or_unsafe_membership_change_is_rejected(
    proposed: list[Any], status: dict[str, Any], arguments: list[str], reason: str
) -> None:
    assert reason in error_message(status, *arguments)
    assert proposed == []


def test_a_member_that_only_the_leader_hears_counts_for_the_majority(proposed: list[Any]) -> None:
    raftctl(cluster(n3={"last_contact_ms": None, "is_unreached": True}), "remove", "n2")
    assert proposed == [ChangeMember("n2", role=MemberRole.LEAVING)]


def test_transfer_to_the_leader_is_proposed_so_that_balancing_respects_it(
    proposed: list[Any],
) -> None:
    assert raftctl(cluster(), "transfer", "n1") == "Node n1 is now the leader."
    assert proposed == [TransferLeadership("n1")]


def test_unfinished_transfer_or_removal_is_reported(proposed: list[Any]) -> None:
    assert "Timed out waiting for node n2" in error_message(cluster(), "transfer", "n2")
    assert proposed == [TransferLeadership("n2")]
    assert raftctl(cluster(), "remove", "n2") == "Node n2 is being removed."


def test_membership_change_applies_to_all_databases(proposed: list[Any]) -> None:
    """An error in any database stops the change. Databases that are up to date are skipped."""

    def remove(other: dict[str, Any]) -> None:
        with raftnode_says(cluster()), raftnode_says(other, alias="other"):
            call_command("raftctl", "remove", "n2", stdout=io.StringIO())

    with pytest.raises(CommandError, match="without a majority"):
        remove(cluster(n3=SILENT))
    assert proposed == []
    remove(cluster())
    assert len(proposed) == 2
    remove({**cluster(), "members": [row for row in cluster()["members"] if row["id"] != "n2"]})
    assert len(proposed) == 3


def test_nothing_is_proposed_without_a_leader(proposed: list[Any]) -> None:
    output = error_message({**cluster(), "leader": None}, "remove", "n2", "--timeout", "0.1")
    assert "no leader is known" in output
    assert proposed == []
