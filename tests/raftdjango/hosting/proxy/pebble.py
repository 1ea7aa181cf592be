"""Run Pebble, the test certificate authority of Let's Encrypt."""

import json
import socket
import ssl
import subprocess
from contextlib import closing
from http.client import HTTPSConnection

from raftdjango.formats.wire.authority import authority_certificates, node_key_pair
from tests.raftdjango.hosting.proxy.conftest import new_address
from tests.support.needs import find
from tests.support.waiting import wait_until

DOMAIN = "www.shop.test"


class Pebble:
    def __init__(self, directory, cleanup):
        self._directory = directory
        self._cleanup = cleanup
        self._host = new_address()
        (directory / "pebble.pem").write_text("".join(node_key_pair("pebble", self._host)))
        self.url = f"https://{self._host}:6814/dir"
        self.api_authority = directory / "pebble-api.crt"
        self.api_authority.write_text(authority_certificates(["pebble"]))
        self.root = directory / "pebble-root.crt"

    def start(self, target):
        """Start Pebble, together with a DNS server that resolves every name to the same machine."""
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
