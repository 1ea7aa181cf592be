"""How clusters form: whole nodes with logs and databases, speaking over real sockets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.wire.peer_pb2 import Join
from tests.api.machines import GROUP, Machines, on_machines
from tests.harness import free_ports
from tests.waiting import await_until

if TYPE_CHECKING:
    from pathlib import Path

    import pytest


def test_one_node_first_and_the_others_later(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await machines.start("n1")
        alone = machines.nodes["n1"].groups[GROUP]
        # The node has tried to campaign alone, and must not have formed a cluster.
        await await_until(lambda: alone.status()["role"] == "pre_candidate", "a pre-vote")
        assert machines.ids() == {"n1": b""}
        await machines.start("n2", "n3")
        await await_until(lambda: machines.formed() and machines.bound(), "the bootstrap")

    on_machines(tmp_path, scenario)


def test_a_late_third_node(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await machines.start("n1", "n2")
        await await_until(machines.formed, "the bootstrap")
        before = machines.ids()["n1"]
        await machines.start("n3")
        await await_until(lambda: machines.formed() and machines.bound(), "the bootstrap")
        assert machines.ids()["n3"] == before

    on_machines(tmp_path, scenario)


def test_a_first_member_may_be_started_with_join(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await machines.start("n1", "n2")
        await machines.start("n3", join=Join(url=machines.urls["n3"]))
        await await_until(lambda: machines.formed() and machines.bound(), "the bootstrap")

    on_machines(tmp_path, scenario)


def test_differing_lists(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(machines: Machines) -> None:
        await machines.start("n1", "n2")
        other = {**machines.urls, "n4": "http://127.0.0.1:9"}
        await machines.start("n3", nodes=other)
        await await_until(lambda: machines.ids()["n1"] and machines.ids()["n2"], "two cluster ids")
        await await_until(lambda: "Make them equal on every node" in caplog.text, "the log message")
        await await_until(lambda: "is one of the first members" in caplog.text, "the remedy")
        assert not machines.ids()["n3"]

    on_machines(tmp_path, scenario)
    assert "n4: http://127.0.0.1:9" in caplog.text


def test_a_changed_list_changes_no_member_once_there_is_an_id(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(machines: Machines) -> None:
        await machines.start("n1", "n2", "n3")
        await await_until(lambda: machines.formed() and machines.bound(), "the bootstrap")
        await machines.stop("n3")
        await machines.start("n3", nodes={"n3": machines.urls["n3"], "n9": "http://127.0.0.1:9"})
        await await_until(machines.formed, "the bootstrap")
        await await_until(lambda: machines.nodes["n3"].groups[GROUP].status()["leader"], "a leader")

    on_machines(tmp_path, scenario)
    assert "raftctl" in caplog.text
    assert "n9: http://127.0.0.1:9" in caplog.text


def test_a_wiped_node_at_another_address(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(machines: Machines) -> None:
        await machines.start("n1", "n2", "n3")
        await await_until(lambda: machines.formed() and machines.bound(), "the bootstrap")
        await machines.wipe("n3")
        await machines.start("n3", listen=f"127.0.0.1:{free_ports(1)[0]}")
        await await_until(lambda: "manage.py raftctl replace" in caplog.text, "the log message")
        assert not machines.ids()["n3"]
        # A restart of the others changes nothing, because the log binds the incarnation.
        await machines.stop("n1", "n2")
        caplog.clear()
        await machines.start("n1", "n2")
        await await_until(
            lambda: machines.nodes["n1"].groups[GROUP].status()["leader"] in ("n1", "n2"),
            "a leader",
        )
        await await_until(lambda: "manage.py raftctl replace" in caplog.text, "the log message")
        assert not machines.ids()["n3"]

    on_machines(tmp_path, scenario)


def test_two_wiped_nodes_form_no_second_cluster(tmp_path: Path) -> None:
    async def scenario(machines: Machines) -> None:
        await machines.start("n1", "n2", "n3")
        await await_until(lambda: machines.formed() and machines.bound(), "the bootstrap")
        await machines.wipe("n2", "n3")
        survivor = machines.nodes["n1"].groups[GROUP]
        await await_until(lambda: survivor.status()["leader"] is None, "the leader's loss")
        await machines.start("n2")
        # The survivor's pre-votes, or its refusal of n2's, tell n2 that the cluster exists.
        await await_until(
            lambda: machines.nodes["n2"].groups[GROUP].roster._reported_cluster,
            "news of the cluster",
        )
        await machines.start("n3")
        await await_until(
            lambda: machines.nodes["n3"].groups[GROUP].roster._reported_cluster,
            "news of the cluster",
        )
        assert machines.ids()["n2"] == machines.ids()["n3"] == b""
        assert machines.ids()["n1"]

    on_machines(tmp_path, scenario)
