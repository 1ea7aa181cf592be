"""A running cluster switches to TLS, and its status reports configuration mistakes."""

from __future__ import annotations

import pytest

from tests.support.harness import Cluster, encryption
from tests.support.waiting import wait_until


def change_to_tls(cluster: Cluster, *names: str) -> None:
    for name in names:
        cluster.own_settings[name] = encryption.tls_settings(cluster, name)


def await_https(cluster: Cluster, *names: str) -> None:
    """Wait until every node lists `https` addresses for exactly the members in `names`."""

    def encrypted(asked: str) -> set[str]:
        members = cluster.status(asked).get("members", ())
        return {member["id"] for member in members if member["address"].startswith("https:")}

    wait_until(lambda: all(encrypted(n) == set(names) for n in cluster.names), "the new addresses")


def test_cluster_switches_to_tls_one_machine_at_a_time(bare_cluster: Cluster) -> None:
    cluster = bare_cluster
    cluster.start()
    cluster.leader()
    assert cluster.manage("n1", "migrate", "--run-syncdb").returncode == 0
    encryption.make_certificates(cluster)
    worker = cluster.worker("n1")
    for number, name in enumerate(cluster.names, 1):
        # Nodes that have not switched yet have no CA_FILE, so they cannot connect to this node.
        change_to_tls(cluster, name)
        cluster.restart_with(name, cluster.roots[name])
        await_https(cluster, *cluster.names[:number])
        worker.call("create_item", name)
        cluster.assert_equal()
    wait_until(
        lambda: not any(cluster.await_status(n)["peer_faults"] for n in cluster.names), "no faults"
    )
    cluster.assert_quiet_logs()


@pytest.mark.slow
def test_tls_and_secret_mistakes_are_reported_when_all_machines_switch(
    bare_cluster: Cluster,
) -> None:
    cluster = bare_cluster
    cluster.start()
    cluster.settle()
    directory = encryption.make_certificates(cluster)
    cluster.kill()
    change_to_tls(cluster, *cluster.names)

    def await_said(name: str, peer: str, text: str) -> None:
        wait_until(lambda: text in cluster.await_status(name)["peer_faults"].get(peer, ""), text)

    # n3's certificate is missing, and the other nodes have no CA_FILE.
    (directory / "n3.crt").rename(directory / "elsewhere")
    for name in ("n1", "n2"):
        del cluster.own_settings[name]["CA_FILE"]
    cluster.start()
    assert cluster.nodes["n3"].wait() == 1
    assert "n3.crt): No such file" in cluster.log_of("n3")
    await_said("n1", "n2", "CA_FILE")
    lines = cluster.raftctl("n1", "status").splitlines()
    assert lines[0].startswith(("Unavailable:", "Down:"))
    (line,) = [text for text in lines if "cannot communicate with n2" in text]
    assert line.startswith("n1 cannot communicate with n2. Error connecting to ")
    assert (
        "The node's certificate could not be verified (unable to get local issuer certificate)"
        in line
    )

    # One machine has a different secret.
    cluster.kill()
    (directory / "elsewhere").rename(directory / "n3.crt")
    change_to_tls(cluster, "n1", "n2")
    cluster.own_settings["n3"]["SECRET"] = "what somebody has mistyped"
    cluster.start()
    pairs = ("n1", "n3"), ("n3", "n1")
    for name, other in pairs:
        await_said(name, other, "SECRET")
    cluster.settle("n1", "n2")
    for name, other in pairs:
        assert f"cannot communicate with {other}. Error connecting to " in (
            printed := cluster.raftctl(name, "status")
        )
        assert "Set the same RAFTDJANGO['SECRET']" in printed
        assert "members is probably unreachable" not in printed
        assert "a majority of the nodes is unreachable" not in printed

    cluster.kill("n3")
    change_to_tls(cluster, "n3")
    cluster.start("n3")
    await_https(cluster, *cluster.names)
    cluster.assert_equal()

    # `recover` must not treat members as lost just because it cannot verify their certificates.
    cluster.kill("n3")
    for ca_file, said in (
        (directory / "ca.crt", "is still responding at"),
        ("", "may still be running"),
    ):
        cluster.own_settings["n3"]["CA_FILE"] = str(ca_file)
        rejected = cluster.manage("n3", "raftctl", "recover", "--yes")
        assert rejected.returncode == 1
        assert said in rejected.stderr
    cluster.assert_quiet_logs()
