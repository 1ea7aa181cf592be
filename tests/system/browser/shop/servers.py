"""The shop's cluster, its load balancer, and the payment provider's site.

Chromium resolves every name under `localhost` to the loopback address. It also trusts those names
enough to send the `Sec-Fetch-*` headers without HTTPS.
"""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

from tests.support.harness import ROOT, STEADY, Cluster
from tests.support.harness.web import WebServer
from tests.system.workloads import lazy_applier
from tests.system.workloads.api.processes import start_web_server

WWW = "www.shop.localhost"
SUBDOMAIN = "blog.shop.localhost"
PROVIDER = "payments.localhost"
CHUNK = 1 << 16


class FetchMetadata(NamedTuple):
    site: str | None
    dest: str | None


class Shop(Cluster):
    """A cluster whose balancer sends a request to the lagging machine if its URL says so."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            directory, django_settings=f"{__package__}.settings", COMMIT_TIMEOUT_S=60, **STEADY
        )
        self.current: WebServer
        self.lagging: WebServer
        self.lagging_requests: list[FetchMetadata] = []
        """The headers of each request that the lagging machine has received."""
        self._lagging_name = ""
        self._cleanup = ExitStack()
        self._balancer = self._cleanup.enter_context(
            ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        )
        self._balancer.shop = self
        threading.Thread(target=self._balancer.serve_forever, daemon=True).start()
        self._cleanup.callback(self._balancer.shutdown)

    def begin(self) -> None:
        self.start_and_migrate()
        self._lagging_name, other = self.followers()
        self.current = self._start_server(self._cleanup, other, ROOT)
        self.lagging = self._start_server(self._cleanup, self._lagging_name, ROOT)

    def close(self) -> None:
        super().close()
        self._cleanup.close()

    @contextmanager
    def running_sources(self, root: Path) -> Iterator[None]:
        """Let the lagging machine's web server run the sources in `root`."""
        with ExitStack() as stack:
            stack.callback(setattr, self, "lagging", self.lagging)
            self.lagging = self._start_server(stack, self._lagging_name, root)
            yield

    @contextmanager
    def lag(self) -> Iterator[None]:
        """Let the lagging machine catch up, and then apply entries only when it is asked to."""
        self.lagging.fetch("/")
        self.assert_equal()
        self.lagging_requests.clear()
        with lazy_applier.lazy_applier(self.directory / self._lagging_name):
            yield

    def url(self, path: str, host: str = WWW, **query: str) -> str:
        address = f"http://{host}:{self._balancer.server_port}{path}"
        return f"{address}?{urlencode(query)}" if query else address

    def lagging_url(self, path: str, host: str = WWW) -> str:
        return self.url(path, host, machine="lagging")

    def _start_server(self, cleanup: ExitStack, name: str, root: Path) -> WebServer:
        application = f"{__package__}.application.asgi"
        log = self.log_path(name, "web.log")
        return start_web_server(cleanup, application, self.environment(name), log, root)


class _Handler(BaseHTTPRequestHandler):
    """Answers for the payment provider, and forwards all other requests to one of the machines."""

    rbufsize = 0  # The bytes after the headers must stay in the socket, to be forwarded.

    def do_GET(self) -> None:
        shop: Shop = self.server.shop
        query = dict(parse_qsl(urlsplit(self.path).query))
        if self.path == "/favicon.ico":
            self._respond(HTTPStatus.NO_CONTENT)
        elif self.headers["Host"].startswith(PROVIDER):
            self._act_as_provider(shop, query)
        elif query.get("machine") == "lagging":
            metadata = FetchMetadata(self.headers["Sec-Fetch-Site"], self.headers["Sec-Fetch-Dest"])
            shop.lagging_requests.append(metadata)
            self._forward(shop.lagging)
        else:
            self._forward(shop.current)

    do_POST = do_DELETE = do_GET  # noqa: N815

    def log_message(self, *arguments: object) -> None:
        pass

    def _act_as_provider(self, shop: Shop, query: dict[str, str]) -> None:
        """Call the order's webhook, if any. Then redirect the buyer, or show an empty page."""
        if "order" in query:
            shop.current.fetch(f"/fulfil/{query['order']}", "")
        if "to" in query:
            self._respond(HTTPStatus.FOUND, Location=query["to"])
        else:
            self._respond(HTTPStatus.OK)

    def _respond(self, status: HTTPStatus, **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Type": "text/html", **headers}.items():
            self.send_header(name, value)
        self.end_headers()

    def _forward(self, web: WebServer) -> None:
        if "Upgrade" not in self.headers:
            del self.headers["Connection"]
            self.headers["Connection"] = "close"  # The next request may be for the other machine.
        lines = [self.requestline, *(f"{name}: {value}" for name, value in self.headers.items())]
        with socket.socket(socket.AF_UNIX) as upstream, suppress(ConnectionError):
            upstream.connect(str(web.path))
            upstream.sendall("\r\n".join([*lines, "", ""]).encode("latin-1"))
            other_end = {upstream: self.connection, self.connection: upstream}
            while True:
                (source, *_), _, _ = select.select([*other_end], [], [])
                if not (data := source.recv(CHUNK)):
                    return
                other_end[source].sendall(data)
