"""Tests that each machine obtains a certificate, no matter which machine receives the challenge."""

import socket
import ssl
from contextlib import ExitStack, closing, suppress

import pytest

from tests.support.waiting import wait_until
from tests.system.proxy.pebble import DOMAIN, Pebble

pytestmark = pytest.mark.needs("caddy", "pebble")


@pytest.fixture
def pebble(directory):
    with ExitStack() as cleanup:
        yield Pebble(directory, cleanup)


def test_challenges_reach_their_machine_although_a_peer_is_dead(create, pebble):
    n1, dead, n3, n4 = create(
        4,
        domains=[DOMAIN],
        acme_url=pebble.url,
        authority=pebble.api_authority,
        ssl_header=("Cf-Visitor", r'\{"scheme":"https"\}'),
    )
    pebble.start(target=n1)
    https = {"port": n1.proxy.https_port, "authority": pebble.root, "name": DOMAIN}

    def certificate(machine):
        with suppress(ssl.SSLError), closing(machine.connect(**https)) as connection:
            # Over HTTP/2, Chromium would save an interrupted download as if it were complete.
            assert connection.sock.selected_alpn_protocol() == "http/1.1"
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
