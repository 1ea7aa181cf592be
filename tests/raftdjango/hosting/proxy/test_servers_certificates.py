"""Tests that each machine obtains a certificate, no matter which machine receives the challenge."""

import socket
import ssl
from contextlib import ExitStack, closing, suppress

import pytest

from tests.raftdjango.hosting.proxy.conftest import both_versions
from tests.raftdjango.hosting.proxy.pebble import DOMAIN, Pebble
from tests.support.needs import CURRENT_CADDY
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.needs("caddy", "pebble")


@pytest.fixture
def pebble(directory):
    with ExitStack() as cleanup:
        yield Pebble(directory, cleanup)


@both_versions
def test_challenges_reach_their_machine_although_a_peer_is_dead(create, pebble):
    n1, dead, n3, n4 = create(
        4,
        domains=[DOMAIN],
        acme_url=pebble.url,
        authority=pebble.api_authority,
        ssl_header=("Cf-Visitor", r'\{"scheme":"https"\}'),
    )
    pebble.start(target=n1)
    https = {
        "port": n1.proxy.https_port,
        "authority": pebble.root,
        "name": DOMAIN,
        "protocols": ["http/1.1"],
    }

    def certificate(machine):
        with suppress(ssl.SSLError), closing(machine.connect(**https)) as connection:
            return connection.sock.getpeercert(binary_form=True)

    def start(machine):
        machine.caddy.start()
        return wait_until(lambda: certificate(machine), f"the certificate of {machine.node}")

    certificates = [start(n1), start(n3)]
    # Until now, the dead machine has refused connections. Now it accepts them but never responds.
    with socket.create_server((dead.host, dead.proxy.http_port)):
        certificates.append(start(n4))
    assert len(set(certificates)) == 3
    n1.caddy.kill()
    assert start(n1) == certificates[0]

    forged = {"X-Forwarded-For": "198.51.100.1", "X-Forwarded-Proto": "http", "Cf-Visitor": "x"}
    seen = n1.echo(headers=forged, source="127.0.0.9", **https)
    assert [seen[name] for name in forged] == ["127.0.0.9", "https", '{"scheme":"https"}']

    http = {"port": n1.proxy.http_port, "name": DOMAIN}
    path = "/a%20b?q={env.HOME}"
    assert n1.request(path, **http).headers["Location"] == f"https://{DOMAIN}{path}"
    assert n1.request(port=n1.proxy.http_port, name="other.test").status == 404
    assert n1.request("/.well-known/acme-challenge/unknown", **http).status == 404
    assert n1.paths == ["/"]
    with pytest.raises(ConnectionRefusedError):
        n1.request(port=n1.proxy.port)


@pytest.mark.needs(CURRENT_CADDY)
@pytest.mark.parametrize(
    ("create", "key"), [(CURRENT_CADDY, "cdn"), ("caddy", "balancer")], indirect=["create"]
)
def test_a_cdn_connects_to_the_https_port(create, pebble, key):
    options = {key: ["127.0.0.8/30"], "acme_url": pebble.url, "authority": pebble.api_authority}
    n1, n2 = create(2, domains=[DOMAIN], **options)
    pebble.start(target=n1)
    https = {"port": n1.proxy.https_port, "authority": pebble.root, "name": DOMAIN}
    https["protocols"] = ["http/1.1"]
    assert n1.caddy.config["apps"]["http"]["servers"]["https"]["idle_timeout"] == "16m"

    def has_certificate():
        with suppress(ssl.SSLError):
            return n1.request("/raft/proxy", **https)

    n1.caddy.start()
    wait_until(has_certificate, "the certificate")

    # A CDN may redirect the challenge for a new machine's certificate to HTTPS.
    with (
        socket.create_server((n2.host, n2.proxy.http_port)) as new_machine,
        closing(n1.connect(source="127.0.0.9", **https)) as cdn,
    ):
        new_machine.settimeout(TIMEOUT_S)
        cdn.request("GET", "/.well-known/acme-challenge/token")
        with new_machine.accept()[0] as forwarded:
            assert f"/token HTTP/1.1\r\nHost: {DOMAIN}".encode() in forwarded.recv(4096)

    n2.caddy.start()
    wait_until(lambda: n1.request("/raft/proxy/peer", **https).status == 200, "the peer")
    forged = {
        "X-Forwarded-For": "198.51.100.1",
        "x-forwarded-for": "198.51.100.2, 203.0.113.7",
        "X-Forwarded-Host": "other.test",
        "X-Forwarded-Proto": "http",
        "X-Real-Ip": "198.51.100.1",
    }
    for machine in (n1, n2):
        for source, headers, visitor in [
            ("127.0.0.9", forged, "203.0.113.7"),
            ("127.0.0.9", {"X-Forwarded-For": "198.51.100.1,127.0.0.10"}, "127.0.0.10"),
            ("127.0.0.9", {"X-Forwarded-For": "{env.HOME}"}, "{env.HOME}"),
            ("127.0.0.9", {}, "127.0.0.9"),
            ("127.0.0.2", forged, "127.0.0.2"),
        ]:
            seen = n1.echo(headers=headers, source=source, **https)
            assert seen["node"] == machine.node
            assert seen["X-Raftdjango-Remote"] == source
            assert seen["X-Forwarded-For"] == visitor
            assert seen["X-Forwarded-Host"] == DOMAIN
            assert seen["X-Forwarded-Proto"] == "https"
            assert "X-Real-Ip" not in seen
        n1.switching.touch()
