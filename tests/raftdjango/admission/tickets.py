"""Passes requests to a gate without running any threads."""

import threading
from unittest import mock

from raftdjango.admission.gate import Lane, Ticket


def arrive(gate, lane=Lane.WRITE, *, path="/", body_bytes=0, wake=None):
    ticket = Ticket(
        gate=gate,
        lane=lane,
        path=path,
        body_bytes=body_bytes,
        thread=threading.current_thread(),
        wake=wake or mock.Mock(),
    )
    gate.enter(ticket)
    return ticket


def has_started(ticket):
    return ticket.gate.poll(ticket) is None


def start_waiting(gate, lane=Lane.WRITE, **options):
    """Return a request whose view has started and is waiting for the write lock."""
    ticket = arrive(gate, lane, **options)
    assert has_started(ticket)
    gate.begin_wait(ticket, "default")
    return ticket
