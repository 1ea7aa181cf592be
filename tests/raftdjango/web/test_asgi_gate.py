"""In a rush, writes enter Django only as fast as the event loop makes progress."""

import asyncio
from unittest import mock

import pytest

from raftdjango.web import asgi_gate


@pytest.fixture
def burst(monkeypatch):
    """A function that sends requests at once, and returns what happens to them, in order."""
    events = []
    clock = mock.Mock()
    monkeypatch.setattr(asgi_gate, "time", clock)
    monkeypatch.setattr(asgi_gate, "_patch_handler", mock.Mock())
    monkeypatch.setattr(asgi_gate, "report_rejection", mock.Mock())

    async def application(scope, receive, send):
        events.append(scope["method"])

    async def send(message):
        if "status" in message:
            events.append(message["status"])

    async def serve(methods, *, unfinished_writes, seconds_each=0):
        monkeypatch.setattr(asgi_gate.RequestGate, "write_count", unfinished_writes)
        clock.monotonic = lambda: seconds_each * events.count("POST")
        gated = asgi_gate.GatedApplication(application)
        scope = {"type": "http", "path": "/", "headers": []}
        receive = mock.AsyncMock(return_value={})
        await asyncio.gather(*(gated(scope | {"method": name}, receive, send) for name in methods))
        return events

    return lambda *methods, **options: asyncio.run(serve(methods, **options))


def test_a_calm_site_does_not_delay_writes(burst):
    assert burst("POST", "POST", "GET", unfinished_writes=0) == ["POST", "POST", "GET"]


def test_reads_overtake_writes_in_a_rush(burst):
    assert burst("POST", "POST", "GET", unfinished_writes=9) == ["GET", "POST", "POST"]


def test_writes_that_have_waited_too_long_are_rejected(burst):
    assert burst(*["POST"] * 5, unfinished_writes=9, seconds_each=5) == [*["POST"] * 3, 503, 503]
