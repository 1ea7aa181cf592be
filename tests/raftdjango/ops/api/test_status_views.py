"""Access control and responses of the health, status and metrics endpoints."""

from __future__ import annotations

import base64
import threading
from typing import Any

import pytest
import requests

from raftdjango.node.link.http.login_process import Login, Outcome
from raftdjango.node.link.http.staff_logins import StaffLogins
from raftdjango.node.link.signing import Signer
from tests.support.peers.callers import Caller, rejection, with_node
from tests.support.peers.nodes import Node
from tests.support.waiting import TIMEOUT_S


class TestStatusEndpoints:
    STATUS = {
        "node": "n2",
        "leader": "n2",
        "term": 3,
        "turns": {"holder": None, "waiting": 2, "held": 0, "granted": 7, "timed_out": 0, "rows": 5},
        "members": [{"id": "n1", "lag": 4}],
        "disk_low": "the disk is nearly full",
        "differs": "",
    }

    @staticmethod
    def basic(name: str, password: str) -> dict[str, str]:
        return {
            "Authorization": "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()
        }

    def test_health_endpoints_report_liveness_and_readiness(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            live = requests.get(n2.url + "/raft/v1/health/live", timeout=TIMEOUT_S)
            assert (live.status_code, live.json()) == (200, {"status": "ok"})
            ready = n2.url + "/raft/v1/health/ready"
            assert rejection(requests.get(ready, timeout=TIMEOUT_S)) == (503, "not_ready")
            n2.group.reported_status = {"leader": "n1", "ready": True, "not_ready_reason": ""}
            assert requests.get(ready, timeout=TIMEOUT_S).status_code == 200
            n2.group.reported_status["disk_low"] = "the disk is nearly full"
            answer = requests.get(ready, timeout=TIMEOUT_S)
            assert answer.status_code == 200
            assert answer.json() == {"status": "ok", "warning": "the disk is nearly full"}
            reason = "stopped applying: the disk is full"
            n2.group.reported_status = {"leader": "n1", "ready": False, "not_ready_reason": reason}
            answer = requests.get(ready, timeout=TIMEOUT_S)
            assert rejection(answer) == (503, "not_ready")
            assert reason in answer.json()["detail"]
            assert "copying" not in answer.json()
            n2.group.reported_status["copied_bytes"] = (0, 0)
            assert requests.get(ready, timeout=TIMEOUT_S).json()["copying"] is True

        with_node(scenario)

    def test_health_endpoints_answer_options_requests(self) -> None:
        """HAProxy's health checks use OPTIONS, and request the root path by default."""

        def scenario(n2: Node, n1: Caller) -> None:
            def statuses() -> list[int]:
                paths = ("/", "/raft/v1/health/live", "/raft/v1/health/ready")
                return [
                    requests.options(n2.url + path, timeout=TIMEOUT_S).status_code for path in paths
                ]

            assert statuses() == [200, 200, 503]
            n2.group.reported_status = {"ready": True}
            assert statuses() == [200, 200, 200]

        with_node(scenario)

    @pytest.mark.parametrize("path", ["/raft/v1/default/status", "/raft/v1/metrics"])
    def test_status_and_metrics_require_staff_if_a_secret_is_set(
        self, path: str, monkeypatch: Any
    ) -> None:
        users = {"boss": Outcome.STAFF, "guest": Outcome.NOT_STAFF}

        def check(self: StaffLogins, login: Login) -> Outcome:
            return users[login.username] if login.password == "right" else Outcome.REJECTED

        monkeypatch.setattr(StaffLogins, "check", check)

        def scenario(n2: Node, n1: Caller) -> None:
            n2.group.reported_status = self.STATUS

            def get(**headers: str) -> requests.Response:
                return requests.get(n2.url + path, headers=headers, timeout=TIMEOUT_S)

            response = get()
            assert rejection(response) == (401, "not_authenticated")
            assert response.headers["WWW-Authenticate"].startswith("Basic")
            assert rejection(get(**self.basic("boss", "wrong"))) == (401, "authentication_failed")
            assert rejection(get(**self.basic("guest", "right"))) == (403, "permission_denied")
            assert get(**self.basic("boss", "right")).status_code == 200

        with_node(scenario)

    def test_peer_can_read_status_with_a_signature(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            n2.group.reported_status = self.STATUS
            path = "/raft/v1/default/status"
            header, _ = n1.signer.sign_request(
                "GET",
                path,
                b"",
                sender=n1.identity,
                receiver="n2",
                boot=n2.transport.signer.boot,
            )
            response = requests.get(
                n2.url + path, headers={"Authorization": header}, timeout=TIMEOUT_S
            )
            assert response.json() == self.STATUS

        with_node(scenario)

    def test_a_signature_is_verified_on_the_event_loop(self, monkeypatch: Any) -> None:
        """The record of seen requests has no lock, so only the event loop may access it."""
        threads = []
        verify = Signer.verify_request

        def noting(*arguments: Any) -> Any:
            threads.append(threading.current_thread())
            return verify(*arguments)

        def scenario(n2: Node, n1: Caller) -> None:
            n2.group.reported_status = self.STATUS
            path = "/raft/v1/default/status"
            boot = n2.transport.signer.boot
            header, _ = n1.signer.sign_request(
                "GET", path, b"", sender=n1.identity, receiver="n2", boot=boot
            )
            first, again = (
                requests.get(n2.url + path, headers={"Authorization": header}, timeout=TIMEOUT_S)
                for _ in range(2)
            )
            assert (first.status_code, rejection(again)) == (200, (409, "replayed"))

        monkeypatch.setattr(Signer, "verify_request", noting)
        with_node(scenario)
        assert set(threads) == {threading.current_thread()}

    def test_loopback_can_read_status_and_metrics_without_a_secret(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            n2.group.reported_status = self.STATUS
            response = requests.get(n2.url + "/raft/v1/default/status", timeout=TIMEOUT_S)
            assert response.json() == self.STATUS
            page = requests.get(n2.url + "/raft/v1/metrics", timeout=TIMEOUT_S)
            assert page.headers["Content-Type"].startswith("text/plain; version=0.0.4")
            assert 'raftdjango_term{group="default"} 3\n' in page.text
            assert 'raftdjango_is_leader{group="default"} 1\n' in page.text
            assert 'raftdjango_member_lag{group="default",member="n1"} 4\n' in page.text
            assert 'raftdjango_turns_waiting{group="default"} 2\n' in page.text
            assert 'raftdjango_turns_rows{group="default"} 5\n' in page.text
            assert 'raftdjango_disk_low{group="default"} 1\n' in page.text
            assert 'raftdjango_differs{group="default"} 0\n' in page.text
            assert "# TYPE raftdjango_turns_granted_total counter\n" in page.text
            assert 'raftdjango_turns_granted_total{group="default"} 7\n' in page.text

        with_node(scenario, secret="")

    def test_unknown_paths_return_404(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            for path in ("/", "/admin/", "/raft/v1/default/leader", "/raft/v1/"):
                assert rejection(requests.get(n2.url + path, timeout=TIMEOUT_S)) == (
                    404,
                    "not_found",
                )

        with_node(scenario)

    def test_exception_in_a_view_returns_500_and_is_logged(self, caplog: Any) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            def broken() -> Any:
                raise RuntimeError("no such thing")

            n2.group.status = broken  # type: ignore[method-assign]
            url = n2.url + "/raft/v1/default/status"
            assert rejection(requests.get(url, timeout=TIMEOUT_S)) == (500, "error")

        with_node(scenario, secret="")
        assert "no such thing" in caplog.text
