"""Tests that run real servers with the generated commands, and act as systemd and the proxy."""

import http.client
import json
import os
import select
import signal
import socket
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from django.test import override_settings
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import unix_connect

from raftdjango.middleware.health import HEALTH_PATH, WRITABLE_PATH
from raftdjango.utils.sizing import local_size
from raftdjango.web.command import server_command
from tests.support.harness import free_ports
from tests.support.harness.web import WebServer
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.cluster
both_servers = pytest.mark.parametrize("interface", ["wsgi", "asgi"])

LARGE_BODY = bytes(range(256)) * 4096
PROXY_HEADERS = {
    "X-Raftdjango-Remote": "10.0.0.9",
    "X-Forwarded-For": "192.0.2.66, 203.0.113.7",
    "X-Forwarded-Proto": "https",
}
PARTIAL_UPLOAD = b"POST /echo HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\n\r\nab"
PARTIAL_CHUNKS = b"POST /echo HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n"


def webhook(size):
    return b"POST /record HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size + b"x" * size


class Site(WebServer):
    def __init__(self, directory, cleanup):
        environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.raftdjango.web.settings"}
        super().__init__(directory / "web.sock", environment)
        self._cleanup = cleanup

    def serve(self, interface, *, port=None, workers=1, options=()):
        setting = {f"{interface.upper()}_APPLICATION": f"tests.raftdjango.web.project.{interface}"}
        with override_settings(**setting):
            command = server_command(
                port=port, workers=workers, timeout_s=900, directory=self.directory
            )
        if port:
            command[:0] = ["env", "-u", "LISTEN_FDS"]  # gunicorn would prefer systemd's socket.
        self.start([*command, *options])

    def run_at_startup(self, *lines):
        (self.directory / "sitecustomize.py").write_text("\n".join(lines))
        self.environment["PYTHONPATH"] += f"{os.pathsep}{self.directory}"

    def connect_to_port(self, port, source="127.0.0.1"):
        def is_listening():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        wait_until(is_listening, "the server's port")
        client = http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S, (source, 0))
        return self._cleanup.enter_context(closing(client))

    def configure_gunicorn(self, *lines):
        imports = [
            "from raftdjango.middleware.admission import gate, slots",
            "from raftdjango.web import gunicorn_worker",
        ]
        (self.directory / "gunicorn.conf.py").write_text("\n".join([*imports, *lines]))

    def send(self, data):
        connection = self._cleanup.enter_context(self.connect().sock)
        connection.sendall(data)
        return connection

    def send_get(self, path):
        return self.send(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())

    def recorded(self):
        return {path.name for path in self.directory.glob("recorded-*")}

    def response(self, connection):
        response = self._cleanup.enter_context(http.client.HTTPResponse(connection))
        response.begin()
        return response

    def hang(self):
        connection = self.send_get("/hang")
        wait_until((self.directory / "hanging").exists, "the start of the view")
        return connection

    def open_stream(self):
        with self.send_get("/stream") as connection:  # The response keeps the connection open.
            stream = self.response(connection)
        assert stream.readline() == b"first\n"
        return stream

    def finish_stream(self, stream):
        (self.directory / "end_stream").touch()
        assert stream.read() == b"last\n"

    def await_empty_queue(self):
        poll = select.poll()
        poll.register(self.listener, select.POLLIN)
        wait_until(lambda: not poll.poll(0), "the server to accept all connections")


@pytest.fixture
def site():
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="web")))
        yield cleanup.enter_context(closing(Site(directory, cleanup)))


@both_servers
def test_views_see_the_visitors_address_and_scheme(site, interface):
    site.serve(interface)
    headers = PROXY_HEADERS | {"Host": "shop.test", "X-Forwarded-Ssl": "off"}
    proxied = json.loads(site.fetch("/visitor", headers=headers))
    assert proxied == ["203.0.113.7", "https", "shop.test", "443"]
    assert json.loads(site.fetch("/visitor")) == ["127.0.0.1", "http", "localhost", "80"]
    for remote, address in (("10.0.0.9", "203.0.113.7"), ("10.0.1.1", "203.0.113.8")):
        headers = PROXY_HEADERS | {"X-Raftdjango-Remote": remote, "X-Real-IP": "203.0.113.8"}
        assert json.loads(site.fetch("/visitor", headers=headers))[0] == address


@pytest.mark.parametrize("has_open_file", [False, True])
def test_gunicorn_skips_only_a_needless_teardown(site, has_open_file):
    site.configure_gunicorn(
        "import atexit, os, sys",
        "class Witness:",
        "    def __del__(self, mkdir=os.mkdir): mkdir('teardown')",
        "def post_fork(server, worker):",
        "    sys.witness = Witness()",
        "    sys.log = open('log', 'w')",
        "    atexit.register(lambda: sys.log.write('once'))",
        *([] if has_open_file else ["atexit.register(lambda: vars(sys).pop('log', None))"]),
    )
    site.serve("wsgi")
    assert site.fetch("/pid")
    assert site.stop() == 0
    assert (site.directory / "log").read_text() == "once"
    assert (site.directory / "teardown").exists() == has_open_file


def test_the_proxys_header_is_ignored_on_a_port(site):
    (port,) = free_ports(1)
    site.serve("asgi", port=port)
    client = site.connect_to_port(port, "127.0.0.2")
    client.request("GET", "/visitor", headers=PROXY_HEADERS)
    assert json.load(client.getresponse())[:2] == ["127.0.0.2", "http"]


def test_a_websocket_sees_the_visitor_and_is_closed_when_the_server_stops(site):
    site.serve("asgi")
    options = {"additional_headers": PROXY_HEADERS, "open_timeout": TIMEOUT_S}
    with unix_connect(str(site.path), **options) as websocket:
        assert websocket.recv(TIMEOUT_S) == "203.0.113.7 wss"
        assert site.stop() == 0
        with pytest.raises(ConnectionClosed, match="1012"):
            websocket.recv(TIMEOUT_S)


@both_servers
def test_slow_visitors_and_hung_views_do_not_block_a_worker(site, interface):
    site.serve(interface)
    uploads = [site.send(PARTIAL_UPLOAD) for _ in range(200)]
    downloads = [site.response(site.send_get("/large")) for _ in range(20)]
    stream = site.open_stream()
    site.hang()
    assert site.fetch("/pid")
    # A view that had already started could hold the write lock while it waits for its body.
    assert not (site.directory / "echoed").exists()
    for upload in uploads:
        upload.sendall(b"cd")
    assert {site.response(upload).read() for upload in uploads} == {b"abcd"}
    assert all(download.read() == LARGE_BODY for download in downloads)
    site.finish_stream(stream)


@both_servers
def test_unfinished_uploads_use_only_their_visitors_share_of_the_disk(site, interface):
    (site.directory / "small_budget").touch()
    site.serve(interface)

    def upload(megabytes, *, missing_bytes=0, visitor="192.0.2.1"):
        size = round(megabytes * 1_000_000)
        headers = f"X-Raftdjango-Remote: {visitor}\r\nContent-Length: {size + missing_bytes}"
        return site.send(
            f"POST /pid HTTP/1.1\r\nHost: x\r\n{headers}\r\n\r\n".encode() + bytes(size)
        )

    unfinished = upload(6.5536, missing_bytes=1)  # The server reads whole chunks of 64 KiB.
    wait_until((site.directory / "stored-6553600").exists, "the first upload")
    assert site.response(upload(3)).status == 507
    assert site.response(upload(0.2)).status == 200
    assert site.response(upload(3, visitor="192.0.2.2")).status == 200
    unfinished.close()
    wait_until(lambda: site.response(upload(7)).status == 200, "the release of the space")


@both_servers
def test_a_body_above_the_upload_limit_is_rejected_without_a_proxy(site, interface):
    (site.directory / "small_limit").touch()
    site.serve(interface)
    largest = bytes(1_000_000)

    def post(body):
        with closing(site.connect()) as connection:
            connection.request("POST", "/echo", body)
            response = connection.getresponse()
            return response.status, response.read()

    rejection = (413, b"This site accepts uploads of up to 1 MB.")
    assert post(largest + b"x") == rejection
    assert not list(site.directory.glob("stored-*"))
    assert post(iter([largest] * 3)) == rejection  # An iterator is sent in chunks.
    assert not (site.directory / "echoed").exists()
    assert post(largest) == post(iter([largest])) == (200, largest)
    assert "Traceback" not in site.log.read_text()


def test_large_bodies_chunked_bodies_and_files_arrive_intact(site):
    (site.directory / "file").write_bytes(LARGE_BODY)
    site.serve("wsgi")
    assert site.fetch("/echo", LARGE_BODY) == LARGE_BODY
    assert site.fetch("/echo", iter([b"ab", LARGE_BODY])) == b"ab" + LARGE_BODY
    assert site.fetch("/file") == LARGE_BODY


@both_servers
def test_only_complete_unsafe_requests_run_after_their_senders_have_left(site, interface):
    site.send(webhook(2)).close()
    site.send(webhook(100_000)).close()
    site.send_get("/record").close()
    site.send(PARTIAL_UPLOAD).shutdown(socket.SHUT_WR)
    site.send(PARTIAL_CHUNKS).shutdown(socket.SHUT_WR)
    site.serve(interface)
    site.fetch("/pid")
    wait_until(lambda: len(site.recorded()) >= 2, "the webhooks")
    assert site.stop() == 0
    assert site.recorded() == {"recorded-POST-2", "recorded-POST-100000"}
    assert not (site.directory / "echoed").exists()
    assert "Traceback" not in site.log.read_text()


@both_servers
def test_queued_request_is_discarded_only_if_it_is_safe(site, interface):
    site.run_at_startup(
        "from pathlib import Path",
        "from raftdjango.middleware.admission.gate import RequestGate",
        "def hold(gate, ticket, poll=RequestGate.poll):",
        "    Path(f'queued-{ticket.kind.name}').touch()",
        "    return poll(gate, ticket) if Path('open').exists() else 0.01",
        "RequestGate.poll = hold",
    )
    site.serve(interface)
    with site.send(webhook(2)), site.send_get("/record"):
        wait_until(lambda: len(list(site.directory.glob("queued-*"))) == 2, "both to be queued")
    site.fetch(HEALTH_PATH)  # The server has now had a chance to notice the closed connections.
    (site.directory / "open").touch()
    wait_until(site.recorded, "the webhook")
    assert site.stop() == 0
    assert site.recorded() == {"recorded-POST-2"}
    assert "Traceback" not in site.log.read_text()


def test_abandoned_health_checks_are_discarded_without_being_parsed(site):
    site.configure_gunicorn("def pre_request(worker, request): worker.log.info(request.path)")
    site.send_get(HEALTH_PATH).close()
    site.serve("wsgi")
    site.fetch("/pid")
    assert site.stop() == 0
    assert "/pid" in site.log.read_text()
    assert HEALTH_PATH not in site.log.read_text()


def test_a_crowded_worker_rejects_a_write_without_parsing_it(site):
    site.configure_gunicorn(
        "from raftdjango.middleware.admission import rejections",
        "rejections._Reporter.add = lambda *args: None",
        "gunicorn_worker.ThreadPool.is_crowded = True",
        "gate.RequestGate.rejects_page = lambda *args: True",
    )
    write = site.send(PARTIAL_UPLOAD + b"cd")
    site.serve("wsgi")
    assert site.response(write).status == 503
    site.fetch("/pid")
    assert not (site.directory / "echoed").exists()


def test_a_network_error_in_a_streams_generator_is_logged(site):
    site.serve("wsgi")
    with pytest.raises(http.client.IncompleteRead):
        site.fetch("/failing-stream")
    assert "The bucket did not respond." in site.log.read_text()


def test_silent_visitors_are_disconnected(site):
    site.configure_gunicorn("gunicorn_worker.SILENCE_S = 0.1")
    (site.directory / "file").write_bytes(LARGE_BODY * 16)
    upload = site.send(PARTIAL_UPLOAD)
    # gunicorn would spend two more seconds waiting for the end of these requests.
    site.send_get("/large").shutdown(socket.SHUT_WR)
    site.send_get("/file").shutdown(socket.SHUT_WR)
    site.serve("wsgi")
    assert site.response(upload).status == 400
    upload.shutdown(socket.SHUT_WR)
    site.await_empty_queue()
    assert site.stop() == 0  # This waits for the downloads.
    assert "Traceback" not in site.log.read_text()


def test_health_checks_are_answered_while_other_requests_wait(site):
    site.configure_gunicorn("slots.CHECK_INTERVAL_S = slots.SLOT_S_MAX = 900")
    site.serve("wsgi")
    site.hang()
    waiting = site.send_get("/record")
    assert site.fetch(HEALTH_PATH) == site.fetch(WRITABLE_PATH) == b"ok"
    assert not site.recorded()
    (site.directory / "resume").touch()
    assert site.response(waiting).status == 200


def configure_immediate_hangs(site, *lines):
    """Treat all running views as hung once a view has created the file `hanging`.

    A short --timeout would make gunicorn kill healthy workers on a busy machine.
    """
    site.configure_gunicorn(
        "import os",
        "find = gate.RequestGate.running_longer_than",
        "gate.RequestGate.running_longer_than = (",
        "    lambda self, limit: find(self, 0 if os.path.exists('hanging') else limit))",
        "gunicorn_worker.LONG_REQUEST_S = 0",
        *lines,
    )


def test_a_worker_with_a_hung_view_restarts_after_its_downloads(site):
    configure_immediate_hangs(site)
    site.serve("wsgi")
    first_pid = site.fetch("/pid")
    stream = site.open_stream()
    hung = site.hang()
    wait_until(lambda: ", in hang\n" in site.log.read_text(), "the view's stack in the log")
    assert site.fetch("/pid") == first_pid
    site.finish_stream(stream)
    assert hung.recv(1) == b""
    (site.directory / "hanging").unlink()
    assert site.fetch("/pid") != first_pid


@pytest.mark.parametrize(
    "limit", ["gunicorn_worker.MAX_RESTART_DELAY_S = 0", "worker_connections = 2"]
)
def test_an_endless_stream_does_not_prevent_a_restart(site, limit):
    configure_immediate_hangs(site, "gunicorn_worker.FORCED_RESTART_GRACE_S = 0", limit)
    site.serve("wsgi")
    site.open_stream()
    assert site.hang().recv(1) == b""


def test_max_requests_restarts_a_worker_after_its_downloads(site):
    site.configure_gunicorn("max_requests = 2", "gunicorn_worker.LONG_REQUEST_S = 0")
    site.serve("wsgi")
    stream = site.open_stream()
    (first_pid,) = {site.fetch("/pid") for _ in range(3)}
    site.finish_stream(stream)
    wait_until(lambda: "Worker exiting" in site.log.read_text(), "the worker's exit")
    assert site.fetch("/pid") != first_pid


@both_servers
def test_no_request_fails_during_restarts(site, interface):
    is_done = threading.Event()

    def post_until_done():
        while not is_done.is_set():
            assert site.fetch("/echo", b"order") == b"order"

    site.serve(interface)
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(post_until_done) for _ in range(4)]
        try:
            for _ in range(2):
                site.fetch("/pid")
                assert site.stop() == 0
                site.serve(interface)
        finally:
            is_done.set()
    for client in clients:
        client.result()


@both_servers
def test_a_stopping_server_waits_for_the_request_on_an_accepted_connection(site, interface):
    site.serve(interface)
    connection = site.send(b"")
    site.await_empty_queue()
    site.process.terminate()

    def has_stopped_accepting():
        probe = site.send_get("/pid")
        probe.settimeout(0.2)
        try:
            with probe:
                probe.recv(1)
        except TimeoutError:
            return True

    wait_until(has_stopped_accepting, "the server to stop accepting connections")
    connection.sendall(PARTIAL_UPLOAD + b"cd")
    assert site.response(connection).read() == b"abcd"


@both_servers
def test_streams_and_hung_views_do_not_prevent_a_stop(site, interface):
    site.serve(interface, options=["--graceful-timeout", "0"])
    site.open_stream()
    site.hang()
    assert site.stop() == 0


@pytest.mark.parametrize(
    ("interface", "fault"),
    [("wsgi", "break_import"), ("asgi", "break_import"), ("asgi", "break_startup")],
)
def test_the_server_exits_if_the_project_is_broken(site, interface, fault):
    (site.directory / fault).touch()
    site.serve(interface, workers=2)
    assert site.wait() != 0
    assert "The project is broken." in site.log.read_text()
    assert site.path.is_socket()


def test_an_asgi_worker_exits_if_its_event_loop_is_blocked(site):
    site.serve("asgi", options=["--timeout", "1"])
    site.send_get("/block")
    wait_until(lambda: "exited with status -14" in site.log.read_text(), "the worker's exit")
    assert "most recent call first" in site.log.read_text()


def test_a_killed_asgi_worker_is_replaced(site):
    site.serve("asgi")
    first_pid = site.fetch("/pid")
    os.kill(int(first_pid), signal.SIGKILL)
    wait_until(lambda: "exited with status -9" in site.log.read_text(), "the worker's exit")
    assert site.fetch("/pid") != first_pid


@both_servers
def test_automatic_number_of_workers_serves_on_the_inherited_socket(site, interface):
    site.serve(interface, workers="auto")
    site.finish_stream(site.open_stream())
    children = Path(f"/proc/{site.process.pid}/task/{site.process.pid}/children")
    wait_until(
        lambda: len(children.read_text().split()) == local_size().web_workers(), "all workers"
    )


@both_servers
def test_a_large_machine_runs_only_the_sites_maximum_of_workers(site, interface, settings):
    settings.RAFTDJANGO = {"DEPLOY": {"MAX_AUTO_WORKERS": 2}}
    site.run_at_startup(
        "import os",
        "from raftdjango.utils import sizing",
        "sizing.local_size = lambda: sizing.MachineSize(8 * 2**30, 8)",
        "os.register_at_fork(after_in_parent=lambda: os.write(2, b'A worker was forked.'))",
    )
    site.serve(interface, workers="auto")
    site.fetch("/pid")
    assert site.stop() == 0  # Both servers fork all of their workers before they handle a signal.
    assert site.log.read_text().count("A worker was forked.") == 2


def test_idle_asgi_connections_outlast_a_balancers_but_not_the_server(site):
    site.run_at_startup(
        "import asyncio, os, sys",
        "sys.modules['uvloop'] = None",
        "call_later = asyncio.BaseEventLoop.call_later",
        "def record(loop, delay, callback, *args, **kwargs):",
        "    if callback.__name__ == 'timeout_keep_alive_handler':",
        "        os.makedirs(f'idle-{delay}', exist_ok=True)",
        "    return call_later(loop, delay, callback, *args, **kwargs)",
        "asyncio.BaseEventLoop.call_later = record",
    )
    site.serve("asgi")
    connections = [site.send(b"") for _ in range(20)]
    for connection in connections * 2:
        connection.sendall(b"GET /pid HTTP/1.1\r\nHost: x\r\n\r\n")
        pid = int(site.response(connection).read())
    threads = Path(f"/proc/{pid}/task")
    wait_until(lambda: len(list(threads.iterdir())) < 10, "the end of the requests' threads")
    assert site.stop() == 0  # The graceful timeout is far longer than this method waits.
    assert {connection.recv(1) for connection in connections} == {b""}
    (timer,) = site.directory.glob("idle-*")
    assert float(timer.name.removeprefix("idle-")) > 15 * 60  # Cloudflare's timeout.


@pytest.mark.parametrize(
    ("has_port", "lines", "expected"),
    [
        (False, ["threads = 4", "keepalive = 2"], "close"),
        (True, [], "close"),
        (True, ["threads = 4"], "close"),
        (True, ["threads = 4", "keepalive = 75"], "keep-alive"),
    ],
)
def test_gunicorn_has_idle_connections_only_on_request(site, has_port, lines, expected):
    port = free_ports(1)[0] if has_port else None
    if lines:
        site.configure_gunicorn(*lines)
    site.serve("wsgi", port=port)
    with closing(site.connect_to_port(port) if port else site.connect()) as client:
        client.request("GET", "/pid")
        with client.getresponse() as response:
            assert response.getheader("Connection") == expected
