"""An operator changes the members with `raftctl`, and a member serves behind a firewall."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.formats.entries import TransferLeadership
from tests.support.harness import STEADY, Cluster, free_ports
from tests.support.node.nodes import command, member
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.cluster.writers import Writers


def await_three_voters(cluster: Cluster, *, without: str = "") -> None:
    """Wait until every node has three voters, none of which has the member id `without`."""

    def voters(name: str) -> set[str]:
        return {row["member"] for row in cluster.status(name).get("members", ()) if row["voter"]}

    wait_until(lambda: all(len(voters(n) - {without}) == 3 for n in cluster.names), "three voters")


def test_cluster_grows_replaces_a_member_and_shrinks_without_losing_writes(tmp_path: Path) -> None:
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=120, **STEADY) as cluster:
        cluster.nodes_setting["n1"] = {"n1": cluster.urls["n1"]}
        cluster.start("n1")
        cluster.await_level("n1")
        cluster.worker("n1").call("migrate")
        cluster.start("n2", options=["--join"])
        assert "n3 may now join" in cluster.raftctl("n1", "add", "n3", cluster.urls["n3"])
        cluster.start("n3")
        await_three_voters(cluster)
        assert cluster.settle() == "n1"
        assert "n3 is now the leader" in cluster.raftctl("n2", "transfer", "n3")

        writers = Writers(cluster, tmp_path, ["n1"])
        writers.progress()
        cluster.kill("n2")
        cluster.lose_disk("n2")
        # The new machine has a different address, so only the operator knows that it replaces n2.
        cluster.nodes_setting["n2"] = cluster.urls | {"n2": f"http://127.0.0.1:{free_ports(1)[0]}"}
        cluster.start("n2")
        wait_until(lambda: "raftctl replace n2" in cluster.log_of("n2"), "n2 to say what to do")
        wait_until(lambda: member(cluster.await_status("n1"), "n2")["state"] == "down", "its loss")
        rejected = cluster.manage("n1", "raftctl", "remove", "n1", "--timeout=60")
        assert rejected.returncode == 1
        assert "without a majority" in rejected.stderr
        former = member(cluster.await_status("n1"), "n2")["member"]
        cluster.raftctl("n3", "replace", "n2")
        await_three_voters(cluster, without=former)
        writers.progress()
        acknowledged, failed = writers.finish()
        assert failed == []

        # A lagging member does not count towards the majority that must remain after a removal.
        cluster.settle()
        cluster.assert_equal()
        for name in ("n2", "n3"):
            assert "is no longer a member" in cluster.raftctl("n1", "remove", name)
            assert cluster.nodes[name].wait(TIMEOUT_S) == 1
            assert "was removed from the cluster" in cluster.log_of(name)
        worker = cluster.worker("n1")
        worker.call("create_item", "alone")
        assert {*acknowledged, "alone"} == set(worker.call("items"))
        cluster.assert_quiet_logs()


@pytest.mark.slow
def test_writes_continue_when_a_replacement_is_killed_as_soon_as_it_is_ready(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=120) as cluster:
        cluster.start_and_migrate()
        cluster.await_level("n1")
        worker = cluster.worker("n1")
        # Repeat the replacement, because the outcome must not depend on the random member ids.
        for number in range(4):
            cluster.settle()
            former = member(cluster.await_status("n1"), "n3")["member"]
            cluster.kill("n3")
            cluster.lose_disk("n3")
            cluster.start("n3")
            wait_until(lambda: cluster.status("n3").get("ready"), "n3 to be ready")
            cluster.kill("n3")
            wait_until(
                lambda: "n3 is down." in str(cluster.await_status("n1")["health"]), "n3 to be down"
            )
            worker.call("create_item", f"item {number}")
            cluster.start("n3")
            await_three_voters(cluster, without=former)
        cluster.assert_equal()


def test_member_works_with_only_outgoing_connections(bare_cluster: Cluster) -> None:
    """All machines can write, whether the unreachable machine is the leader or a follower."""
    cluster = bare_cluster
    # No proxy is started, so nothing listens at the node's public address.
    cluster.move_behind_proxy("n1")
    cluster.start_and_migrate()
    workers = {name: cluster.worker(name) for name in cluster.names}

    def leads(name: str) -> bool:
        if cluster.settle() == name:
            return True
        # A leadership transfer is abandoned after an election timeout, so it may need a retry.
        with closing(cluster.client("n3")) as client:
            client.propose(*command(TransferLeadership(name), client=client), timeout_s=TIMEOUT_S)
        return False

    for leader in ("n1", "n2"):
        wait_until(lambda name=leader: leads(name), f"{leader} to lead")
        for name, worker in workers.items():
            worker.call("create_item", f"through {name} under {leader}")
    cluster.assert_equal()
