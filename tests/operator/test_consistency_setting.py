"""`DEFAULT_CONSISTENCY` as `manage.py check` sees it."""

from __future__ import annotations

from io import BytesIO
from types import SimpleNamespace
from typing import Any

import pytest
from django.http import HttpRequest, HttpResponse
from django.test import override_settings

from raftdjango.checks.settings import check_settings
from raftdjango.consistency.scopes import in_force
from raftdjango.node.http import server as http_server
from raftdjango.node.http.server import HttpServer, refusal


def found(value: Any) -> list[str]:
    with override_settings(RAFTDJANGO={"DEFAULT_CONSISTENCY": value}):
        return [f"{each.msg} {each.hint}" for each in check_settings()]


@pytest.mark.parametrize("value", ["local", "linearizable", "bounded:0.5", "bounded:30"])
def test_what_it_may_be(value: str) -> None:
    assert found(value) == []


@pytest.mark.parametrize(
    "value",
    [
        "strong",
        "",
        "Local",
        "bounded",
        "bounded:",
        "bounded:x",
        "bounded:0",
        "bounded:-1",
        "bounded:nan",
        "linearizable:1",
        "at_least:5",
        0.5,
        None,
        True,
        ["local"],
    ],
)
def test_what_it_may_not_be(value: Any) -> None:
    (message,) = found(value)
    assert "DEFAULT_CONSISTENCY" in message
    assert "'local', 'linearizable', or 'bounded:'" in message


def test_the_nodes_own_endpoints_read_locally(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise staff could not log in to see why the cluster has no majority."""
    monkeypatch.setattr(http_server, "close_old_connections", lambda: None)
    levels = []

    def view(request: HttpRequest) -> HttpResponse:
        levels.append(in_force("default"))
        return refusal(503, "not_ready", "")

    server = HttpServer(None)  # type: ignore[arg-type]
    server._resolver = SimpleNamespace(  # type: ignore[assignment]
        resolve=lambda path: SimpleNamespace(func=view, kwargs={})
    )
    with override_settings(RAFTDJANGO={"DEFAULT_CONSISTENCY": "linearizable"}):
        assert in_force("default")
        server._view({"REQUEST_METHOD": "GET", "wsgi.input": BytesIO()}, b"")
    assert levels == [None]
