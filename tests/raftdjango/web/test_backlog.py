"""Writes pause while connections collect in the socket, but they never stop."""

import pytest

from raftdjango.admission.gate import RequestGate
from raftdjango.admission.lanes import Kind
from raftdjango.web import backlog as limits
from tests.raftdjango.admission.conftest import clock
from tests.raftdjango.admission.tickets import arrive, has_started

__all__ = ["clock"]


@pytest.fixture
def gate(clock):
    return RequestGate(100, timeout_s=35)


@pytest.fixture
def backlog(gate, clock, monkeypatch):
    monkeypatch.setattr(limits, "time", clock)
    return limits.SocketBacklog(gate)


def test_writes_pause_until_the_socket_is_empty(gate, backlog, clock):
    backlog.update(is_waiting=True)
    assert has_started(arrive(gate))
    clock.now += limits.TOLERATED_S
    backlog.update(is_waiting=True)
    write = arrive(gate)
    assert has_started(arrive(gate, Kind.READ))
    assert not has_started(write)
    backlog.update(is_waiting=False)
    assert has_started(write)


def test_a_flood_leaves_half_of_the_time_to_writes(gate, backlog, clock):
    started = 0
    for _ in range(400):
        clock.now += 0.01
        backlog.update(is_waiting=True)
        write = arrive(gate)
        started += has_started(write)
        gate.leave(write)
    assert 180 < started < 220
