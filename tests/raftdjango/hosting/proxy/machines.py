"""Simulated machines, each with a loopback address, a Caddy process and a scripted web server."""

import http.client
import json
import os
import signal
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
from contextlib import closing, suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from raftdjango.hosting.deploy.remote.proxy_config import for_current_caddy
from raftdjango.hosting.proxy.servers import caddy_config
from tests.support.needs import CURRENT_CADDY, find
from tests.support.waiting import TIMEOUT_S, wait_until

TCP_LISTEN = "0A"

CHUNK = bytes(range(256)) * 4096
"""One chunk of the export that the project in `tests/raftdjango/web` streams."""


class Caddy:
    """One node's proxy, which listens only on the node's address."""

    def __init__(self, program, proxy, node, authority=""):
        assert not proxy.domains or proxy.acme_url.startswith("https://127.")
        directory = Path(proxy.runtime_root)
        Path(proxy.admin_socket).parent.mkdir(exist_ok=True)
        proxy.up_to_date_file.touch()  # A deployed web server does this in its first health check.
        config = caddy_config(proxy, node)
        for server in config["apps"]["http"]["servers"].values():
            server["listen"] = [proxy.hosts[node] + port for port in server["listen"]]
        for policy in config["apps"]["tls"].get("automation", {}).get("policies", ()):
            policy["issuers"][0]["challenges"]["bind_host"] = proxy.hosts[node]
        self.config = config
        self.log = directory / "caddy.log"
        self._host = proxy.hosts[node]
        self.program = program
        self._config_file = directory / "caddy.json"
        self._environment = {"HOME": str(directory), "SSL_CERT_FILE": str(authority)}
        self._environment["GODEBUG"] = "multipathtcp=0"
        self.process = None

    def start(self, *, own_session=False):
        self._config_file.write_text(json.dumps(self.config))
        command = [self.program, "run", "--config", self._config_file]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                command, env=self._environment, stderr=log, start_new_session=own_session
            )
        wait_until(self._is_serving, "the start of Caddy")

    def _is_serving(self):
        assert self.process.poll() is None, self.log.read_text()
        return "serving initial configuration" in self.log.read_text()

    def reload(self):
        self._config_file.write_text(json.dumps(self.config))
        old_listeners = self._listeners() & self._own_sockets()
        command = [self.program, "reload", "--force", "--config", self._config_file]
        result = subprocess.run(command, env=self._environment, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        # Caddy closes its old listening sockets in the background, which resets any connections
        # that they have not accepted yet.
        wait_until(lambda: not old_listeners & self._listeners(), "the old sockets to be closed")

    def _listeners(self):
        """Return the inodes of the TCP sockets that listen on the node's address."""
        address = f"{int.from_bytes(socket.inet_aton(self._host), sys.byteorder):08X}:"
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        return {row[9] for row in rows if row[1].startswith(address) and row[3] == TCP_LISTEN}

    def _own_sockets(self):
        inodes = set()
        for descriptor in Path(f"/proc/{self.process.pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                inodes.add(str(descriptor.stat().st_ino))
        return inodes

    def use_current_version(self):
        """Change the program and the configuration as a deploy does. Call this before `start()`."""
        self.program = find(CURRENT_CADDY)
        self.config = json.loads(for_current_caddy(json.dumps(self.config)))

    def freeze(self):
        """Suspend the process, and wait until none of its threads can respond any more."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class Application(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        with suppress(OSError):
            super().handle()

    def do_GET(self):
        machine = self.server.machine
        if self.path.startswith("/raft/health"):
            passing = {"ok"} if self.path.endswith("writable") else {"ok", "read_only"}
            self._respond(200 if machine.status in passing else 503, {"status": machine.status})
            return
        machine.paths.append(self.path)
        body = self._read_body()
        if self.path == "/crash":
            self.close_connection = True
        elif self.path == "/hang":
            self.rfile.read()
        elif self.path == "/stream":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n1\n\r\n")
            self.rfile.read()
        elif self.path == "/websocket":
            self.wfile.write(
                b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
            )
            self.wfile.write(self.rfile.readline().upper())
        else:
            request = {"method": self.command, "path": self.path, "body": body.decode()}
            status = 503 if self.path == "/busy" else 200
            self._respond(status, {"node": machine.node, **request, **dict(self.headers)})

    def do_POST(self):
        self.do_GET()

    def _read_body(self):
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while line := self.rfile.readline():
            chunk = self.rfile.read(int(line, 16) + 2)[:-2]
            if not chunk:
                return body
            body += chunk
        raise ConnectionResetError

    def _respond(self, status, data):
        body = json.dumps(data).encode()
        self.wfile.write(
            b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)
        )


class WebServer(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True
    request_queue_size = 1024


class Machine:
    def __init__(self, program, proxy, node, directory, authority=""):
        directory.mkdir()
        self.node = node
        self.host = proxy.hosts[node]
        self.proxy = replace(
            proxy,
            runtime_root=str(directory),
            state_root=str(directory),
            loopback_address=self.host,
        )
        self.status = "ok"
        self.paths = []
        """The requests that the application has seen, apart from health checks."""
        self.switching = directory / f"{proxy.name}.switching"
        self.holding = directory / f"{proxy.name}.holding"
        self.maintenance = directory / f"{proxy.name}.maintenance"
        self.caddy = Caddy(program, self.proxy, node, authority)
        self._server = WebServer(str(self.proxy.web_socket), Application)
        self._server.machine = self
        self.start_web_server()

    def start_web_server(self):
        self._thread = threading.Thread(target=self._server.serve_forever, args=[0.02])
        self._thread.start()

    def stop_web_server(self):
        """Stop accepting connections, but keep the socket open, as systemd does."""
        self._server.shutdown()
        self._thread.join()

    def close(self):
        self.caddy.kill()
        self.stop_web_server()
        self._server.server_close()

    def connect(
        self,
        *,
        port=None,
        source="127.0.0.1",
        authority=None,
        name=None,
        protocols=("h2", "http/1.1"),
    ):
        """Open a connection. By default, it offers both protocols over TLS, as browsers do."""
        connection = http.client.HTTPConnection(name or self.host)
        address = (self.host, port or self.proxy.port)
        connection.sock = socket.create_connection(address, TIMEOUT_S, (source, 0))
        if authority:
            context = ssl.create_default_context(cafile=authority)
            context.set_alpn_protocols(protocols)
            connection.sock = context.wrap_socket(connection.sock, server_hostname=connection.host)
        return connection

    def request(self, path="/", body=None, headers=None, **options):
        with closing(self.connect(**options)) as connection:
            connection.request("GET" if body is None else "POST", path, body, headers or {})
            response = connection.getresponse()
            response.body = response.read()
            return response

    def count_failed_probes(self, peer):
        with closing(http.client.HTTPConnection("127.0.0.1")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.connect(str(self.proxy.admin_socket))
            # On a Unix socket, Caddy expects an empty host.
            connection.request("GET", "/reverse_proxy/upstreams", headers={"Host": ""})
            failures = {row["address"]: row["fails"] for row in json.load(connection.getresponse())}
        return failures[f"{peer.host}:{self.proxy.forwarding.port}"]

    def echo(self, *arguments, **options):
        """Send a request, and return it as the application saw it."""
        response = self.request(*arguments, **options)
        assert response.status == 200, self.caddy.log.read_text()
        return json.loads(response.body)
