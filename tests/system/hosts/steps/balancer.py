"""Forwarded headers, proxy reloads and partitions behind a load balancer."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tests.system.hosts import network
from tests.system.hosts.clients import URL
from tests.system.hosts.deployment import PROXY, Site
from tests.system.hosts.host import Host
from tests.system.hosts.waiting import wait_until


@contextmanager
def partitioned(site: Site, host: Host) -> Iterator[None]:
    """Silently drop the packets between a machine and its peers. The balancer still reaches it."""
    directions = [pair for other in site.others(host) for pair in ((host, other), (other, host))]
    for sender, receiver in directions:
        network.pin_neighbor(receiver.address, network.UNUSED_MAC_ADDRESS, namespace=sender.name)
    yield
    for sender, receiver in directions:
        network.unpin_neighbor(receiver.address, namespace=sender.name)


def test_forwarded_headers_are_trusted_only_from_the_balancer(site: Site) -> None:
    visitor, host = site.hosts[:2]
    visitor.run("apt-get install --yes --no-install-recommends ca-certificates curl")
    curl = "curl -sS -H 'X-Forwarded-For: 192.0.2.1' -H 'X-Forwarded-Proto: https'"

    seen = json.loads(visitor.run(f"{curl} {URL}/visitor/"))
    direct = visitor.run(f"{curl} -i -H 'Host: {network.SITE_NAME}' {host.address}:8000/visitor/")

    assert (seen["address"], seen["scheme"]) == (visitor.address, "https")
    assert direct.startswith("HTTP/1.1 301")


def test_no_request_fails_while_the_proxies_reload(site: Site) -> None:
    # Only a request at the very moment of a reload is at risk, so one reload would prove little.
    for _ in range(50):
        for host in site.hosts:
            host.run(f"systemctl reload {PROXY}")


def test_no_request_fails_once_a_partition_is_detected(site: Site, record_property) -> None:
    leader = site.leader()
    with ExitStack() as stack:
        with site.clients.tolerating_failures():
            started_at = time.monotonic()
            stack.enter_context(partitioned(site, leader))
            site.route_to(site.others(leader))
            record_property("seconds to detect", round(time.monotonic() - started_at))

        # The machine cannot tell a partition from dead peers, so it offers to be the last resort.
        wait_until(lambda: not site.request(leader, "/raft/health").ok, f"{leader} to fail")
        wait_until(lambda: site.request(leader, "/raft/health?fallback").ok, "the fallback")
        site.clients.wait_for_writes(150)
        site.clients.assert_no_failures()
    site.wait_until_healthy()
