"""Tests of the requests that the proxy holds during a cutover.

Each request either reaches the application exactly once, or gets the maintenance page.
"""

import json
import select
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy.remote import holding, probes
from tests.raftdjango.hosting.proxy.conftest import both_versions
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.needs("caddy")


def hold(machine):
    machine.holding.touch()
    machine.maintenance.touch()


def health(machine):
    responses = [machine.request(path) for path in ("/raft/health", "/raft/health/writable")]
    return [(response.status, json.loads(response.body)["status"]) for response in responses]


@pytest.mark.parametrize("size", [1, 2])
@both_versions
def test_held_requests_arrive_unchanged_and_once(start, size):
    machines = start(size, hold_s=int(TIMEOUT_S), max_upload_mb=1)
    first = machines[0]
    for machine in machines:
        hold(machine)
    with ExitStack() as stack:
        connections = [stack.enter_context(closing(first.connect())) for _ in range(4)]
        post, chunked, crash, websocket = connections
        post.request("POST", "/a%2Fb?q=1", "x" * 30_000, {"Host": "shop.test"})
        chunked.request("POST", "/chunked", iter([b"ab", b"c"]))
        crash.request("GET", "/crash")
        upgrade = {"Connection": "Upgrade", "Upgrade": "websocket"}
        websocket.request("GET", "/websocket", headers=upgrade)
        assert select.select([connection.sock for connection in connections], [], [], 0.7)[0] == []
        assert health(first) == [(200, "ok"), (200, "ok")]
        assert first.paths == []

        first.maintenance.unlink()
        first.holding.unlink()

        seen = json.load(post.getresponse())
        assert (seen["method"], seen["Host"], seen["body"]) == ("POST", "shop.test", "x" * 30_000)
        assert seen == first.echo("/a%2Fb?q=1", "x" * 30_000, {"Host": "shop.test"})
        assert json.load(chunked.getresponse())["body"] == "abc"
        assert crash.getresponse().status == 502
        assert websocket.getresponse().status == 101
        websocket.sock.sendall(b"hello\n")
        assert websocket.sock.recv(100) == b"HELLO\n"
    assert sorted(first.paths) == ["/a%2Fb?q=1", "/a%2Fb?q=1", "/chunked", "/crash", "/websocket"]


def test_a_request_that_is_held_too_long_never_reaches_the_application(start):
    (machine,) = start(1, hold_s=1)
    hold(machine)

    response = machine.request("/pay", "order")

    assert (response.status, response.headers["Retry-After"]) == (503, "30")
    assert b"Temporarily unavailable" in response.body
    machine.maintenance.unlink()
    machine.holding.unlink()
    machine.echo("/later")
    assert machine.paths == ["/later"]


def test_a_machine_in_maintenance_prefers_a_peer_to_the_maintenance_page(start):
    n1, n2 = start(2)
    n1.maintenance.touch()
    assert health(n1) == [(200, "maintenance"), (503, "maintenance")]
    wait_until(lambda: n1.request().status == 200, "a route to the peer")
    assert n1.echo(body="order")["node"] == "n2"

    n2.maintenance.touch()
    assert [machine.request("/pay", "order").status for machine in (n1, n2)] == [503, 503]
    assert n1.paths == []
    assert "/pay" not in n2.paths


@both_versions
def test_a_booting_machine_prefers_a_peer_until_it_is_known_to_be_up_to_date(start):
    n1, n2 = start(2)
    n1.proxy.up_to_date_file.unlink()
    assert n1.echo(body="order")["node"] == "n2"
    n1.proxy.up_to_date_file.touch()
    assert n1.echo()["node"] == "n1"
    n1.proxy.up_to_date_file.unlink()
    n2.caddy.kill()
    assert n1.echo()["node"] == "n1"


def as_site(machine):
    """Return what the code that runs on a machine needs to know about it."""
    proxy_file = machine.holding.with_name("caddy.json")
    return SimpleNamespace(
        node=machine.node,
        holding_file=machine.holding,
        access_log_file=machine.proxy.access_log_file,
        proxy_file=proxy_file,
        check_headers={},
    )


def test_a_lagging_machine_holds_requests_until_a_peer_serves(start, monkeypatch):
    def ask_proxy(site, path):
        answers.append(n1.request(path).status)
        return probes.Response(answers[-1], b"")

    n1, n2 = start(2, hold_s=int(TIMEOUT_S))
    answers = []
    monkeypatch.setattr(probes, "_ask_proxy", ask_proxy)
    monkeypatch.setattr(holding, "POLL_INTERVAL_S", 0.01)
    hold(n1)
    hold(n2)
    with closing(n1.connect()) as connection, holding.until_a_peer_serves(as_site(n1)):
        connection.request("POST", "/pay", "order")
        wait_until(lambda: len(answers) > 3, "several attempts to find a peer")
        assert n1.holding.exists()

        n2.maintenance.unlink()
        n2.holding.unlink()

        assert json.load(connection.getresponse())["node"] == "n2"
    assert n1.maintenance.exists()


@both_versions
def test_the_requests_that_a_hold_has_failed_are_counted(start):
    (machine,) = start(1, hold_s=1, access_log=True)
    site = as_site(machine)

    def wait_for_log(path):
        wait_until(lambda: path in site.access_log_file.read_text(), f"{path} in the access log")

    machine.request("/crash")
    wait_for_log("/crash")
    holding.record_start(site)
    hold(machine)
    assert machine.request("/pay", "order").status == 503
    machine.maintenance.unlink()
    machine.holding.unlink()
    machine.echo()
    holding.record_end(site)
    machine.request("/busy")
    wait_for_log("/busy")

    report = holding.report(site)
    assert (report["limit_s"], report["error_count"]) == (1, 1)
    assert holding.report(site) is None
