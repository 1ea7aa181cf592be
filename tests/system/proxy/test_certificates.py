"""Every machine obtains its own certificate, wherever the certificate authority sends a challenge."""

import json
import socket
import ssl
import subprocess
from contextlib import ExitStack, closing, suppress
from http.client import HTTPSConnection

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from raftdjango.ops.certificates import issue_disposable
from tests.support.needs import find
from tests.support.waiting import wait_until
from tests.system.proxy.conftest import new_address

pytestmark = pytest.mark.needs("caddy", "pebble")

DOMAIN = "www.shop.test"


class Pebble:
    def __init__(self, directory, cleanup):
        self._directory = directory
        self._cleanup = cleanup
        self._host = new_address()
        authority, certificates = issue_disposable({"pebble": self._host}, 1)
        (directory / "pebble.pem").write_text("".join(certificates["pebble"]))
        self.url = f"https://{self._host}:6814/dir"
        self.api_authority = directory / "pebble-api.crt"
        self.api_authority.write_bytes(authority.public_bytes(Encoding.PEM))
        self.root = directory / "pebble-root.crt"

    def start(self, target):
        """Start the authority, with a DNS server that resolves every name to one machine."""
        host = self._host
        config = {
            "listenAddress": f"{host}:6814",
            "managementListenAddress": f"{host}:6815",
            "certificate": "pebble.pem",
            "privateKey": "pebble.pem",
            "httpPort": target.proxy.http_port,
        }
        (self._directory / "pebble.json").write_text(json.dumps({"pebble": config}))
        unused = ["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="]
        dns = [f"-dns01={host}:6853", f"-management={host}:6855", f"-defaultIPv4={target.host}"]
        self._launch("pebble-challtestsrv", *unused, *dns)
        self._launch("pebble", "-config=pebble.json", f"-dnsserver={host}:6853")
        wait_until(lambda: all(map(self._is_listening, (6814, 6815, 6853))), "the start of Pebble")
        context = ssl.create_default_context(cafile=self.api_authority)
        with closing(HTTPSConnection(host, 6815, context=context)) as connection:
            connection.request("GET", "/roots/0")
            self.root.write_bytes(connection.getresponse().read())

    def _launch(self, program, *arguments):
        environment = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
        command = [find(program), *arguments]
        process = subprocess.Popen(command, cwd=self._directory, env=environment)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)

    def _is_listening(self, port):
        with socket.socket() as probe:
            return probe.connect_ex((self._host, port)) == 0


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
    # The dead machine has refused connections so far, and is now silent.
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
