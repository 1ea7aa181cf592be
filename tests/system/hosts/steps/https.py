"""HTTPS, WebSockets and uploads on a site without a load balancer."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl

from websockets.asyncio.client import connect

from tests.system.hosts import network
from tests.system.hosts.authority import ROOT_CERTIFICATE
from tests.system.hosts.clients import TIMEOUT_S, URL, new_session
from tests.system.hosts.deployment import DnsSite, served_certificate
from tests.system.hosts.host import Host
from tests.system.hosts.waiting import wait_until

FORGED_HEADERS = {
    "X-Forwarded-For": "192.0.2.1",
    "X_Forwarded_For": "192.0.2.1",
    "X-Forwarded-Proto": "http",
    "X-Raftdjango-Remote": "192.0.2.1",
}


def visit_with_forged_headers(host: Host) -> str:
    """Check that the application sees the real visitor, and return the machine that answered."""
    with new_session(host.address) as session:
        visitor = session.get(f"{URL}/visitor/", headers=FORGED_HEADERS).json()
    assert visitor["address"] == visitor["forwarded_for"] == network.ADDRESS
    assert visitor["scheme"] == "https"
    return visitor["machine"]


async def assert_websocket_works(host: Host) -> None:
    # The synchronous client reads in one thread while it writes in another.
    # OpenSSL does not allow that, and can fail when a session ticket arrives.
    async with connect(
        f"wss://{network.SITE_NAME}/",
        sock=socket.create_connection((host.address, 443)),
        ssl=ssl.create_default_context(cafile=ROOT_CERTIFICATE),
        additional_headers=FORGED_HEADERS,
        open_timeout=TIMEOUT_S,
    ) as websocket:
        await websocket.send("hello")
        reply = await asyncio.wait_for(websocket.recv(), TIMEOUT_S)
    assert reply == f"hello wss {network.ADDRESS}"


def test_each_machine_has_its_own_certificate(site: DnsSite) -> None:
    assert len({served_certificate(host) for host in site.hosts}) == 3
    # Let's Encrypt issues only five certificates per week for the same names.
    assert site.lab.authority.completed_orders() == 3


def test_plain_http_is_redirected_despite_a_forged_scheme(site: DnsSite) -> None:
    with new_session() as session:
        session.headers["X-Forwarded-Proto"] = "https"
        for host in site.hosts:
            response = session.get(f"http://{host.address}/about/?a=b", allow_redirects=False)
            assert response.headers["Location"] == f"{URL}/about/?a=b"


def test_pages_and_websockets_get_the_real_address_and_scheme(site: DnsSite) -> None:
    for host in site.hosts:
        visit_with_forged_headers(host)
        asyncio.run(assert_websocket_works(host))


def test_upload_to_each_machine_is_served_by_another(site: DnsSite) -> None:
    for host in site.hosts:
        content = os.urandom(3_000_000)
        url = f"{URL}/uploads/{host.name}.bin"
        with new_session(host.address) as session:
            response = session.post(url, files={"file": content})
        assert response.status_code == 201
        with new_session(site.others(host)[0].address) as session:
            assert session.get(url, cookies=response.cookies).content == content


def test_visitors_of_a_stopped_raftnode_are_passed_on(site: DnsSite) -> None:
    host = site.others(site.leader())[0]

    def is_passing_visitors_on() -> bool:
        response = site.request(host, "/visitor/")
        return response.ok and response.json()["machine"] != host.name

    # Stopping only the raftnode gives the proxy no warning, so requests may fail until it notices.
    with site.clients.tolerating_failures():
        host.run("systemctl stop mysite-raftnode")
        wait_until(is_passing_visitors_on, f"{host} to pass its visitors on")

    assert visit_with_forged_headers(host) != host.name
    asyncio.run(assert_websocket_works(host))
    site.clients.wait_for_writes(30)

    host.run("systemctl start mysite-raftnode")
    site.wait_until_healthy()
    wait_until(lambda: visit_with_forged_headers(host) == host.name, f"{host} to serve again")
