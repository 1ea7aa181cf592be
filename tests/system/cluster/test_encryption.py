"""No row crosses the wire in plain text between nodes that have the README's settings."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests

from raftdjango.formats.data_dir import plain_peers
from raftdjango.formats.wire.authority import authority_certificates, node_key_pair
from tests.support.harness import ROOT, Cluster, free_ports, releases
from tests.support.harness.relay import Relay
from tests.support.waiting import TIMEOUT_S, wait_until

TOKEN = "what-monitoring-sends"


class Tapped:
    """A cluster of two members and a replica, with a recording relay in front of every node."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster = cluster
        self._relays = []
        urls = {}
        for name in (*cluster.names, "r1"):
            (port,) = free_ports(1)
            cluster.listen[name] = f"127.0.0.1:{port}"
            self._relays.append(stack.enter_context(closing(Relay(port))))
            urls[name] = self._relays[-1].url
        replica_url = urls.pop("r1")
        cluster.urls |= urls
        cluster.add_replica("r1", "n1", start=False)
        cluster.replica_options["r1"] = ["--follow", urls["n1"], "--url", replica_url]

    def traffic(self) -> bytes:
        return b"".join(relay.take() for relay in self._relays)

    def shows_a_write(self, text: str) -> bool:
        """Write a row through n2, and return whether its text could be read on any link."""
        worker = self.cluster.worker("n2")
        worker.call("create_item", text)
        self.cluster.dismiss_workers(worker)
        self.cluster.assert_equal(*self.cluster.running)
        return text.encode() in self.traffic()

    def restart(self, name: str, root: Path = ROOT) -> None:
        self.cluster.restart_with(name, root)
        self.cluster.settle()

    def await_rejection(self) -> None:
        directories = [self.cluster.data_dir(name) for name in self.cluster.names]
        wait_until(lambda: not any(map(plain_peers.are_admitted, directories)), "the rejection")

    def assert_can_be_monitored(self) -> None:
        for path in ("health/live", "metrics"):
            port = urlsplit(self.cluster.urls["n1"]).port
            response = requests.get(
                f"http://127.0.0.1:{port}/raft/v1/{path}",
                headers={"Authorization": f"Bearer {TOKEN}"},
                timeout=TIMEOUT_S,
            )
            assert response.status_code == 200, response.text


@pytest.fixture
def tapped(tmp_path: Path) -> Iterator[Tapped]:
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(tmp_path / "cluster", 2, MONITORING_TOKEN=TOKEN))
        yield Tapped(cluster, stack)


def test_entries_snapshots_and_calls_are_encrypted(tapped: Tapped) -> None:
    cluster = tapped.cluster
    cluster.start_and_migrate()
    assert not tapped.shows_a_write("a session key")
    cluster.start("r1")
    cluster.await_ready("r1")
    cluster.raftctl("n1", "resync", cluster.followers()[0], "--yes")
    traffic = tapped.traffic()
    assert len(traffic) > 10_000
    assert b"a session key" not in traffic
    assert b"Authorization" not in traffic
    assert not tapped.shows_a_write("a password hash")
    tapped.await_rejection()
    tapped.assert_can_be_monitored()
    cluster.assert_quiet_logs()


@pytest.mark.slow
@pytest.mark.needs("git")
def test_both_releases_run_with_the_files_that_an_upgrade_installs(tmp_path: Path) -> None:
    (tmp_path / "0.9").mkdir()
    with Cluster(tmp_path / "cluster", 2) as cluster:
        secret = cluster.settings["SECRET"]
        cluster.urls |= {name: url.replace("http", "https") for name, url in cluster.urls.items()}
        pem = tmp_path / "node.pem"
        pem.write_text("".join(node_key_pair(secret, "127.0.0.1")))
        (tmp_path / "ca.crt").write_text(authority_certificates([secret]))
        cluster.own_settings["n1"] = {"CA_FILE": str(tmp_path / "ca.crt"), "CERT_FILE": str(pem)}
        cluster.roots["n1"] = releases.unpack("0.9", tmp_path / "0.9")
        cluster.start_and_migrate()
        for name in cluster.names:
            wait_until(lambda name=name: cluster.status(name)["peer_faults"] == {}, "no faults")
        assert "valid until 9999" in cluster.log_of("n1")
        cluster.assert_quiet_logs()


@pytest.mark.slow
@pytest.mark.needs("git")
def test_upgrade_encrypts_and_a_rollback_needs_the_advised_command(
    tapped: Tapped, tmp_path: Path
) -> None:
    cluster = tapped.cluster
    (tmp_path / "0.9").mkdir()
    earlier = releases.unpack("0.9", tmp_path / "0.9")
    cluster.roots = dict.fromkeys(cluster.machines, earlier)
    cluster.start_and_migrate()
    cluster.start("r1")
    cluster.await_ready("r1")
    assert tapped.shows_a_write("before the upgrade")

    for name in ("r1", "n1"):
        tapped.restart(name)
        assert tapped.shows_a_write(f"after the upgrade of {name}")
    cluster.raftctl("n1", "verify")  # Calls fall back to plain HTTP too.
    tapped.restart("n2")
    tapped.await_rejection()
    assert not tapped.shows_a_write("after the upgrade")
    tapped.assert_can_be_monitored()

    assert cluster.stop("r1") == cluster.stop("n2") == 0
    cluster.roots["n2"] = earlier
    cluster.start("n2")
    for name in cluster.names:
        wait_until(lambda name=name: "raftctl admit-plain" in cluster.log_of(name), "the advice")
    cluster.raftctl("n1", "admit-plain")
    cluster.settle()
    assert tapped.shows_a_write("during the rollback")

    # The command reaches the other members, and outlasts the time in which no member runs 0.9.
    tapped.restart("n2")
    cluster.raftctl("n2", "admit-plain")
    for name in ("n2", "n1"):
        tapped.restart(name, earlier)
    cluster.assert_quiet_logs()
