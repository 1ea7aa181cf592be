"""Tests of the requests that the proxy holds during a cutover.

Each request either reaches the application exactly once, or gets the maintenance page.
"""

import json
import select
from contextlib import ExitStack, closing

import pytest

from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.proxy.conftest import both_versions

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
    assert b"Down for maintenance" in response.body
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
    n1, n2 = start(2, pause_skipped=True)
    assert n1.echo(body="order")["node"] == "n2"
    n1.proxy.up_to_date_file.touch()
    assert n1.echo()["node"] == "n1"
    n1.proxy.up_to_date_file.unlink()
    n2.caddy.kill()
    assert n1.echo()["node"] == "n1"
