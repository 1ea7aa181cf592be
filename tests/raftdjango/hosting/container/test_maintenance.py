"""When a container without visitors passes. tests/system/container_repairs runs real ones."""

import socket
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import requests

from raftdjango.hosting.container import coordinator, maintenance
from raftdjango.hosting.container.decision import Decision
from raftdjango.hosting.container.inquiry import Verdict
from raftdjango.hosting.container.maintenance import SETTLE_S, Rivals
from raftdjango.hosting.container.pause import Level
from raftdjango.hosting.container.supervisor import Process
from raftdjango.middleware.maintenance_page import MAINTENANCE_PAGE
from tests.support.waiting import TIMEOUT_S, wait_until

REFUSED = Verdict(refusal="A check has failed.")
STRANDED = Verdict(refusal="A migration has failed.", has_no_fitting_image=True)


def test_the_server_passes_the_health_check_and_sends_the_page():
    with closing(socket.create_server(("127.0.0.1", 0))) as listener, requests.Session() as client:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        server = Process("server", maintenance.service(listener))
        try:
            for path, code in [("", 200), ("?fallback", 200), ("/writable", 503)]:
                response = client.get(f"{url}/raft/health{path}", timeout=TIMEOUT_S)
                assert (response.status_code, response.json()) == (code, {"status": "maintenance"})
            response = client.post(f"{url}/orders", b"x" * 1_000_000, timeout=TIMEOUT_S)
            assert (response.status_code, response.text) == (503, MAINTENANCE_PAGE)
            assert client.head(f"{url}/raft/health", timeout=TIMEOUT_S).status_code == 200
        finally:
            server.stop()
            wait_until(lambda: server.poll() is not None, "the server to exit")


@pytest.mark.parametrize(
    ("status", "might_serve"),
    [
        ({"read_only": False, "has_serving_peer": False}, False),
        ({"read_only": False, "has_serving_peer": True}, True),
        ({"read_only": True, "has_serving_peer": False}, True),
        ({}, True),
    ],
)
def test_a_peer_counts_once_its_report_cannot_be_outdated(status, might_serve, settings, tmp_path):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    machine = SimpleNamespace(status=lambda: status, monotonic=lambda: 0)
    rivals = Rivals(machine)
    rivals.watch_peers(is_serving=False)
    assert not rivals.might_serve(is_guest=False)
    machine.monotonic = lambda: SETTLE_S
    rivals.watch_peers(is_serving=False)
    assert rivals.might_serve(is_guest=False) == might_serve


def test_the_containers_on_one_volume_know_of_each_other(settings, tmp_path):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    owner, guest = (Rivals(SimpleNamespace(monotonic=lambda: 0)) for _ in range(2))
    assert guest.might_serve(is_guest=True)
    for is_serving in (False, True, True, False):
        guest.announce(is_serving_as_guest=is_serving)
        assert owner.might_serve(is_guest=False) == is_serving


@pytest.mark.parametrize(
    ("node_count", "events", "is_in_charge"),
    [
        (1, [REFUSED], False),
        (1, [STRANDED], True),
        (3, [STRANDED], False),
        (3, [Verdict(), REFUSED], True),
        (3, [Level.WEB, REFUSED], False),
        (3, [Level.NOTHING, REFUSED], True),
        (1, [Decision(reason="Reverted.", awaits_operator=True)], True),
        (1, [Verdict(), Decision(reason="Superseded.")], False),
    ],
)
def test_which_container_is_in_charge(node_count, events, is_in_charge, settings, monkeypatch):
    nodes = {f"n{n + 1}": f"http://127.0.0.1:{n + 1}" for n in range(node_count)}
    settings.RAFTDJANGO = {"NODE_ID": "n1", "NODES": nodes}
    follower = Mock()
    follower.find_request.return_value = None
    monkeypatch.setattr(coordinator.pause, "Follower", lambda: follower)
    monkeypatch.setattr(coordinator, "read_site_records", dict)
    gate = Mock()
    container = coordinator.Coordinator(gate, running=lambda: Level.NOTHING, wake=lambda: None)
    for event in events:
        if isinstance(event, Level):
            follower.find_request.return_value = {"level": int(event)}
            container._follow_restore()
        elif isinstance(event, Decision):
            gate.decide.return_value = event
            container._decide()
        else:
            reason = event.refusal
            decision = Decision(may_serve=not reason, reason=reason, is_misfit=bool(reason))
            gate.decide.return_value = decision
            container._ask = lambda verdict=event: verdict
            container._start()
    assert container.is_in_charge == is_in_charge
