"""Measure the proxy's latency, the effect of slow visitors, and what threads do to a writer.

One machine runs a raftnode, a web server, and Caddy with the generated configuration. "WSGI" and
"ASGI" are the generated servers, and the others are gunicorn's own worker classes. The table of slow
visitors shows the median and the 95th percentile of another visitor's requests.
"""

from __future__ import annotations

import argparse
import http.client
import resource
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import mean, median

import django
from django.test import override_settings

from benchmarks.common.headers import NAVIGATION, header_lines
from benchmarks.common.tables import figure, markdown
from benchmarks.common.timing import add_seconds_option
from raftdjango.web.command import server_command
from tests.support.harness import Cluster, free_ports
from tests.support.harness.web import WebServer
from tests.support.needs import find

SERVERS = {
    "Sync workers": ("wsgi", ["--worker-class", "sync"]),
    **{
        f"gthread, {threads} threads": ("wsgi", ["-k", "gthread", "--threads", str(threads)])
        for threads in (2, 4, 8)
    },
    "WSGI": ("wsgi", []),
    "WSGI, `threads = 4`": ("wsgi", ["--threads", "4"]),
    "ASGI": ("asgi", []),
}
"""The interface of each server, and the options that are added to its generated command."""
MAIN_SERVERS = ["Sync workers", "WSGI", "ASGI"]
SLOW_VISITORS = 200
SLOW_BYTES_PER_S = 40_000
SLOW_HEADERS = header_lines({"Host": "x"} | NAVIGATION).encode()
SLOW_REQUESTS = {
    "uploads": b"POST /upload HTTP/1.1\r\n%sContent-Type: application/json\r\n"
    b"Content-Length: 2000000\r\n\r\n" % SLOW_HEADERS,
    "downloads": b"GET /download HTTP/1.1\r\n%s\r\n" % SLOW_HEADERS,
}
SETTLE_S = 5
"""Time for the downloads to fill the sockets' buffers, which they do at full speed."""
STALL_S = 3
HEAVY_READERS = 7


class Machine:
    """A web server behind Caddy."""

    def __init__(self, cluster: Cluster, cleanup: ExitStack) -> None:
        django.setup()  # The following modules import models.
        from raftdjango.hosting.proxy.options import Proxy
        from tests.raftdjango.hosting.proxy.machines import Caddy

        (self.port,) = free_ports(1)
        proxy = Proxy(
            name="site",
            hosts={"n1": "127.0.0.1"},
            port=self.port,
            request_timeout_s=60,
            balancer=["127.0.0.1/32"],
            static_directories=[str(cluster.directory / "static")],
            runtime_root=str(cluster.directory),
            state_root=str(cluster.directory),
        )
        self.web = WebServer(Path(proxy.web_socket), cluster.environment("n1"))
        cleanup.callback(self.web.close)
        self._caddy = Caddy(find("caddy"), proxy, "n1")
        cleanup.callback(self._caddy.kill)

    def serve(self, server: str, workers: int) -> None:
        """Replace the web server and the proxy, and warm them up."""
        interface, options = SERVERS[server]
        setting = {f"{interface.upper()}_APPLICATION": f"benchmarks.web.applications.{interface}"}
        with override_settings(**setting):
            command = server_command(port=None, workers=workers, timeout_s=60)
        self._caddy.kill()
        self.web.kill()
        self._discard_queued_requests()
        self.web.start([*command, *options])
        with ThreadPoolExecutor(2 * workers) as pool:
            list(pool.map(self.fetch_directly, ["/page", "/write"] * 10 * workers))
        self._caddy.start()

    def fetch_directly(self, path: str, body: bytes | None = None) -> bytes:
        """Send a browser's request to the web server, without the proxy."""
        return self.web.fetch(path, body, NAVIGATION)

    def _discard_queued_requests(self) -> None:
        self.web.listener.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                self.web.listener.accept()[0].close()

    @contextmanager
    def visitor(self) -> Iterator[Callable[..., bytes]]:
        """Yield a function that sends requests to the proxy on one connection."""

        def fetch(path: str, method: str = "GET") -> bytes:
            connection.request(method, path, headers=NAVIGATION)
            response = connection.getresponse()
            assert response.status == 200, self.web.log.read_text()
            return response.read()

        with closing(http.client.HTTPConnection("127.0.0.1", self.port, STALL_S)) as connection:
            yield fetch


def time_alternately(seconds: float, *requests: Callable[[], object]) -> list[list[float]]:
    """Alternate between the requests, and return the durations of each in milliseconds."""
    durations: list[list[float]] = [[] for _ in requests]
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for request, times_ms in zip(requests, durations, strict=True):
            start = time.perf_counter()
            request()
            times_ms.append(1000 * (time.perf_counter() - start))
    return durations


def median_and_p95(times_ms: list[float]) -> str:
    return f"{figure(median(times_ms))} ({figure(sorted(times_ms)[len(times_ms) * 95 // 100])})"


@contextmanager
def repeating(action: Callable[[], object], threads: int) -> Iterator[None]:
    """Repeat an action in background threads for the duration of the block."""
    is_done = threading.Event()

    def repeat() -> None:
        while not is_done.is_set():
            action()

    with ThreadPoolExecutor(threads) as pool:
        futures = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            is_done.set()
    for future in futures:
        future.result()


@contextmanager
def slow_visitors(machine: Machine, kind: str) -> Iterator[None]:
    def transfer_for_a_second() -> None:
        for connection in connections:
            time.sleep(1 / SLOW_VISITORS)
            with suppress(BlockingIOError):
                if kind == "uploads":
                    connection.send(b" " * SLOW_BYTES_PER_S)
                else:
                    assert connection.recv(SLOW_BYTES_PER_S), "A download was interrupted."

    with ExitStack() as cleanup:
        connections = [cleanup.enter_context(socket.socket()) for _ in range(SLOW_VISITORS)]
        for connection in connections:
            # With the loopback interface's huge packets, Linux would buffer megabytes per visitor.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
            connection.connect(("127.0.0.1", machine.port))
            connection.sendall(SLOW_REQUESTS[kind])
            connection.setblocking(False)
        with repeating(transfer_for_a_second, 1):
            time.sleep(SETTLE_S)
            yield


def measure_proxy(machine: Machine, seconds: float) -> str:
    rows = []
    for server in MAIN_SERVERS:
        machine.serve(server, workers=4)
        with machine.visitor() as fetch:
            requests = [partial(machine.fetch_directly, "/page"), partial(fetch, "/page")]
            direct, proxied = map(median, time_alternately(seconds, *requests))
        rows.append([server, *(f"{ms:.2f}" for ms in (direct, proxied, proxied - direct))])
    return markdown(["Server", "Direct (ms)", "Through the proxy (ms)", "Added (ms)"], rows)


def measure_bystander(machine: Machine, seconds: float) -> list[str]:
    with machine.visitor() as fetch:
        requests = [("/page", "GET"), ("/write", "POST"), ("/raft/health", "GET")]
        try:
            durations = time_alternately(
                seconds, *(partial(fetch, *request) for request in requests)
            )
        except TimeoutError:
            return [f"No response in {STALL_S} s", "", ""]
    return list(map(median_and_p95, durations))


def measure_slow_visitors(machine: Machine, seconds: float) -> str:
    rows = []
    for server in MAIN_SERVERS:
        machine.serve(server, workers=4)
        rows.append([server, "None", *measure_bystander(machine, seconds)])
        for kind in SLOW_REQUESTS:
            machine.serve(server, workers=4)
            with slow_visitors(machine, kind):
                figures = measure_bystander(machine, seconds)
            rows.append([server, f"{SLOW_VISITORS} {kind}", *figures])
    return markdown(
        ["Server", "Slow visitors", "Page (ms)", "Write (ms)", "Health check (ms)"], rows
    )


def measure_writer(machine: Machine, seconds: float) -> list[str]:
    """Return the mean durations of the inserts under the lock, and of the whole request."""
    held_ms: list[float] = []
    (request_ms,) = time_alternately(
        seconds, lambda: held_ms.append(float(machine.fetch_directly("/write", b"")))
    )
    return [figure(mean(held_ms)), figure(mean(request_ms))]


def measure_threads(machine: Machine, seconds: float) -> str:
    rows = []
    for server in SERVERS:
        machine.serve(server, workers=1)
        alone, _ = measure_writer(machine, seconds)
        with repeating(partial(machine.fetch_directly, "/heavy"), HEAVY_READERS):
            rows.append([server, alone, *measure_writer(machine, seconds)])
    head = [
        "Server",
        "Lock held, alone (ms)",
        "Lock held, under load (ms)",
        "Request, under load (ms)",
    ]
    return markdown(head, rows)


TABLES = {"proxy": measure_proxy, "slow": measure_slow_visitors, "threads": measure_threads}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tables", nargs="+", choices=list(TABLES), default=list(TABLES))
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="web-")))
        cluster = Cluster(directory, 1, django_settings="benchmarks.web.settings")
        cleanup.enter_context(cluster).start_and_migrate()
        machine = Machine(cluster, cleanup)
        machine.serve("WSGI", workers=1)
        machine.fetch_directly("/prepare", b"")
        for name in options.tables:
            print(TABLES[name](machine, options.seconds), end="\n\n", flush=True)
