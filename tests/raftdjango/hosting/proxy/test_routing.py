"""Tests that each request reaches exactly one web server, preferably on a writable machine."""

import json
from contextlib import closing

import pytest

from raftdjango.hosting.proxy import routing
from raftdjango.hosting.proxy.handlers import reverse_proxy, route
from tests.raftdjango.hosting.proxy.conftest import both_versions
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs("caddy")


def wait_for_route(machine, node):
    wait_until(lambda: {machine.echo()["node"] for _ in range(20)} == {node}, f"a route to {node}")


def wait_for_peer_status(machine, status):
    # This route has its own health checks, which can notice a change later than the visitors' do.
    wait_until(lambda: machine.request("/raft/proxy/peer").status == status, f"status {status}")


@both_versions
def test_visitors_go_to_a_peer_only_if_it_can_write(start):
    n1, n2, n3 = start()
    wait_for_route(n1, "n1")
    n1.status = "not_ready"
    n2.status = "read_only"
    wait_for_route(n1, "n3")
    assert n1.request("/raft/health").status == 503
    wait_for_peer_status(n1, 200)
    assert n2.echo()["node"] == "n2"

    n3.status = "draining"
    wait_for_route(n1, "n1")
    wait_for_peer_status(n1, 503)
    assert n1.echo(body="order")["body"] == "order"


@pytest.mark.parametrize("is_forwarded", [False, True])
@both_versions
def test_requests_streams_and_websockets_pass_unchanged(start, is_forwarded):
    n1, _ = start(2, max_upload_mb=1)
    if is_forwarded:
        n1.switching.touch()
    path = "/a%2Fb//%7Benv.HOME%7D?q={env.HOME};x=%20"
    for body in (b"x" * 300_000, iter([b"x" * 100_000] * 3)):
        seen = n1.echo(path, body, {"Host": "shop.test:81", "Expect": "100-continue"})
        assert seen["node"] == ("n2" if is_forwarded else "n1")
        assert (seen["method"], seen["path"], seen["Host"]) == ("POST", path, "shop.test:81")
        assert seen["body"] == "x" * 300_000

    with closing(n1.connect()) as connection:
        connection.request("GET", "/stream")
        assert connection.getresponse().readline() == b"1\n"
    with closing(n1.connect()) as connection:
        headers = {"Connection": "Upgrade", "Upgrade": "websocket"}
        connection.request("GET", "/websocket", headers=headers)
        assert connection.getresponse().status == 101
        connection.sock.sendall(b"hello\n")
        assert connection.sock.recv(100) == b"HELLO\n"


@pytest.mark.parametrize("switching", [0, 1, 3])
@both_versions
def test_a_request_that_fails_is_never_sent_again(start, switching):
    machines = start()
    for machine in machines[:switching]:
        machine.switching.touch()
    for body in (None, "order"):
        machines[0].echo()
        assert machines[0].request("/crash", body).status == 502
        assert machines[0].request("/busy", body).status == 503
    seen = [path for machine in machines for path in machine.paths]
    assert (seen.count("/crash"), seen.count("/busy")) == (2, 2)


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_request_is_not_sent_again_if_the_peer_dies_while_it_runs(start, method):
    n1, *peers = start()
    n1.switching.touch()
    with closing(n1.connect()) as connection:
        connection.request(method, "/hang")
        chosen = wait_until(lambda: [peer for peer in peers if peer.paths], "the request")
        chosen[0].caddy.kill()
        assert connection.getresponse().status == 502
    assert [path for machine in (n1, *peers) for path in machine.paths] == ["/hang"]


@pytest.mark.parametrize("fault", ["killed", "switching"])
def test_a_peer_is_avoided_before_its_health_check_fails(start, monkeypatch, fault):
    # With this interval, only the first health check runs, and a peer that fails a probe stays
    # excluded for the whole test.
    monkeypatch.setattr(routing, "HEALTH_INTERVAL", "1h")
    n1, n2, _ = start()
    n1.switching.touch()
    wait_until(lambda: n1.echo()["node"] == "n2", "a request to n2")
    if fault == "killed":
        n2.caddy.kill()
    else:
        n2.switching.touch()
    for _ in range(20):
        seen = n1.echo(body="order")
        assert (seen["node"], seen["body"]) == ("n3", "order")


def test_each_silent_peer_is_probed_once_and_then_avoided(create, monkeypatch):
    """Neither peer responds, because even a working peer could time out on a busy machine."""
    monkeypatch.setattr(routing, "HEALTH_TIMEOUT", "500ms")
    monkeypatch.setattr(routing, "HEALTH_INTERVAL", "1h")
    monkeypatch.setattr(routing, "_health_check", lambda *args: None)
    n1, n2, n3 = create()
    # n2 does not complete the TLS handshake. n3 completes it, but never responds.
    n2.caddy.start()
    n2.caddy.freeze()
    n3.stop_web_server()
    stall = route(reverse_proxy(f"unix/{n3.proxy.web_socket}", transport={}))
    n3.caddy.config["apps"]["http"]["servers"]["peers"]["routes"] = [stall]
    n3.caddy.start()
    n1.caddy.start()
    n1.switching.touch()
    for _ in range(20):
        seen = n1.echo(body="order")
        assert (seen["node"], seen["body"]) == ("n1", "order")
        assert [n1.count_failed_probes(peer) for peer in (n2, n3)] == [1, 1]


def test_requests_wait_for_a_stopped_web_server_but_health_checks_do_not(start, monkeypatch):
    monkeypatch.setattr(routing, "HEALTH_TIMEOUT", "200ms")
    (n1,) = start(1)
    n1.stop_web_server()
    with closing(n1.connect()) as connection:
        connection.request("POST", "/", "order")
        response = n1.request("/raft/health")
        assert (response.status, json.loads(response.body)) == (503, {"status": "not_ready"})
        n1.switching.touch()
        assert n1.echo("/raft/health") == n1.echo("/raft/health/writable") == {"status": "ok"}
        n1.start_web_server()
        assert json.load(connection.getresponse())["body"] == "order"


def test_the_peers_port_requires_a_token_and_never_forwards(start):
    n1, _ = start(2)
    n1.switching.touch()
    peer = {"port": n1.proxy.forwarding.port, "authority": n1.proxy.forwarding.ca_file}
    for headers in ({}, {"Proxy-Authorization": "wrong"}):
        with pytest.raises(ConnectionError):
            n1.request(headers=headers, **peer)
    assert n1.paths == []
    seen = n1.echo(headers={"Proxy-Authorization": n1.proxy.forwarding.tokens[1]}, **peer)
    assert seen["node"] == "n1"
    assert "Proxy-Authorization" not in seen


def test_an_upload_over_the_limit_is_rejected_before_it_is_sent(start):
    (n1,) = start(1, max_upload_mb=1)
    response = n1.request(body="", headers={"Content-Length": "1000001"})
    assert (response.status, response.body) == (413, b"This site accepts uploads of up to 1 MB.")
    assert n1.paths == []
    assert len(n1.echo(body="x" * 1_000_000)["body"]) == 1_000_000


def test_the_balancer_gets_no_idle_connection_that_a_reload_could_close(start):
    (n1,) = start(1)
    for path in ("/", "/raft/health"):
        assert n1.request(path).headers["Connection"] == "close"


def test_a_reload_lets_running_requests_finish(start):
    (n1,) = start(1)
    with closing(n1.connect()) as connection:
        connection.request("POST", "/", "or", {"Content-Length": "5"})
        wait_until(lambda: n1.paths, "the beginning of the request")
        n1.caddy.reload()
        n1.caddy.reload()
        connection.send(b"der")
        assert json.load(connection.getresponse())["body"] == "order"
    assert n1.request("/raft/proxy").body == b"shop n1"
