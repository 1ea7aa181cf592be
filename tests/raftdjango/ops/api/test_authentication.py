"""Failed logins are throttled and logged, and monitoring authenticates with a token."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
import requests

from raftdjango.node.link.http.failed_logins import FAILURES_MAX, WINDOW_S, FailedLogins
from raftdjango.node.link.http.login_process import Login, Outcome
from raftdjango.node.link.http.staff_logins import LoginsBusy, StaffLogins
from tests.support.peers.callers import Caller, rejection, still_serves, with_node
from tests.support.peers.nodes import Node
from tests.support.waiting import TIMEOUT_S

TOKEN = "what-monitoring-sends"


def get(node: Node, path: str = "metrics", token: str | None = None, **more: Any) -> Any:
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    return requests.get(f"{node.url}/raft/v1/{path}", headers=headers, timeout=TIMEOUT_S, **more)


def test_wrong_passwords_are_logged_and_then_no_longer_checked(
    monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    checked = []

    def check(self: StaffLogins, login: Login) -> Outcome:
        checked.append(login.password)
        assert "HTTP_AUTHORIZATION" not in login.meta
        return Outcome.STAFF if login.password == "right" else Outcome.REJECTED

    monkeypatch.setattr(StaffLogins, "check", check)

    def scenario(n2: Node, n1: Caller) -> None:
        n2.server.failed_logins = FailedLogins(lambda: 0)
        for _ in range(FAILURES_MAX):
            assert get(n2, auth=("boss", "right")).status_code == 200
            assert rejection(get(n2, auth=("boss", "a guess"))) == (401, "authentication_failed")
        checked.clear()
        for password in ("a guess", "right"):
            response = get(n2, "default/status", auth=("boss", password))
            assert rejection(response) == (429, "throttled")
            assert response.headers["Retry-After"] == "60"
        assert rejection(get(n2, token="a guess")) == (429, "throttled")
        assert not checked
        assert get(n2, token=TOKEN).status_code == get(n2, "health/live").status_code == 200
        still_serves(n2, n1)

    with_node(scenario, monitoring_token=TOKEN)
    assert caplog.text.count("127.0.0.1 sent an incorrect password for 'boss'.") == FAILURES_MAX
    assert caplog.text.count("Logins from this address are blocked for 60 s.") == 1
    assert "a guess" not in caplog.text


@pytest.mark.parametrize(("effect", "code"), [(LoginsBusy, "busy"), ([None], "error")])
def test_token_works_while_logins_cannot_be_checked(effect: Any, code: str) -> None:
    def scenario(n2: Node, n1: Caller) -> None:
        with mock.patch.object(StaffLogins, "check", side_effect=effect):
            response = get(n2, auth=("boss", "right"))
            assert rejection(response) == (503, code)
            assert "MONITORING_TOKEN" in response.json()["detail"]
            assert get(n2, token=TOKEN).status_code == 200

    with_node(scenario, monitoring_token=TOKEN)


def test_login_throttle_is_per_address_and_expires() -> None:
    now = 100.0
    logins = FailedLogins(lambda: now)
    for _ in range(FAILURES_MAX):
        assert not logins.wait_s("one")
        logins.add("one", "a wrong token")
        now += 1
    assert (logins.wait_s("one"), logins.wait_s("another")) == (WINDOW_S - FAILURES_MAX, 0)
    now = 100 + WINDOW_S
    assert not logins.wait_s("one")
    logins.add("one", "a wrong token")
    assert logins.wait_s("one") == 1


@pytest.mark.parametrize("token", [TOKEN, ""])
def test_the_token_reads_metrics_and_status_and_nothing_else(token: str, caplog: Any) -> None:
    def scenario(n2: Node, n1: Caller) -> None:
        n2.group.reported_status = {"node": "n2"}
        for path in ("metrics", "default/status"):
            assert get(n2, path, TOKEN).status_code == (200 if token else 401)
            for wrong in ("", "ä", TOKEN + "x"):
                assert rejection(get(n2, path, wrong)) == (401, "authentication_failed")
        assert rejection(n1.post(b"", Authorization=f"Bearer {TOKEN}")) == (401, "unsigned")

    with_node(scenario, monitoring_token=token)
    assert "127.0.0.1 sent an incorrect token." in caplog.text
    assert TOKEN not in caplog.text
