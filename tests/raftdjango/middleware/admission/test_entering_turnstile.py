"""In a rush, writes enter Django's ASGI handler only as fast as the event loop makes progress."""

import asyncio
from unittest import mock

import pytest

from raftdjango.middleware.admission import entering
from raftdjango.middleware.admission.gate import RequestGate
from raftdjango.middleware.admission.lanes import Kind
from tests.raftdjango.middleware.admission.tickets import arrive


@pytest.fixture
def gate(clock, monkeypatch):
    monkeypatch.setattr(entering, "time", clock)
    monkeypatch.setattr(entering, "report_rejection", mock.Mock())
    gate = RequestGate(1, timeout_s=35)
    gate.add_lane(Kind.WRITE, ("", "buy"))
    return gate


@pytest.fixture
def rush(gate):
    for _ in range(entering.PACED_BACKLOG_MIN):
        arrive(gate, path="/buy")


@pytest.fixture
def send(gate, clock):
    """A function that sends requests, and returns them or 503 in the order of the decisions."""
    admission = entering.EarlyAdmission(gate)
    events = []

    async def request(line, interval_s, work_s):
        clock.now += interval_s
        if await admission.admits(*line.split()):
            events.append(line)
            clock.now += work_s
        else:
            events.append(503)

    async def send_all(*lines, interval_s=0, work_s=0):
        await asyncio.gather(*(request(line, interval_s, work_s) for line in lines))
        return events

    return lambda *lines, **options: asyncio.run(send_all(*lines, **options))


def test_a_calm_site_does_not_delay_writes(send):
    assert send("POST /buy", "GET /") == ["POST /buy", "GET /"]


def test_other_requests_overtake_the_writes_of_a_rush(send, rush):
    others = ["GET /buy", "POST /login", "POST /admin/raftdjango/cluster/"]
    assert send("POST /buy", *others) == [*others, "POST /buy"]


def test_a_burst_is_served(send, rush):
    assert 503 not in send(*["POST /buy"] * 5, work_s=5)


def test_later_writes_that_wait_too_long_are_rejected(send, rush):
    assert send(*["POST /buy"] * 5, interval_s=1, work_s=5) == [*["POST /buy"] * 3, 503, 503]


def test_the_number_of_waiting_writes_is_limited(send, rush, monkeypatch):
    monkeypatch.setattr(entering, "REQUESTS_MAX", 20)
    assert send(*["POST /buy"] * 10) == [503, *["POST /buy"] * 9]
