"""Passes requests to a gate without running any threads."""

import threading
from unittest import mock

from raftdjango.middleware.admission.gate import Ticket
from raftdjango.middleware.admission.lanes import Kind


def arrive(gate, kind=Kind.WRITE, *, path="/", body_bytes=0, wake=None):
    ticket = Ticket(
        gate=gate,
        kind=kind,
        path=path,
        body_bytes=body_bytes,
        thread=threading.current_thread(),
        wake=wake or mock.Mock(),
    )
    gate.enter(ticket)
    return ticket


def has_started(ticket):
    return ticket.gate.poll(ticket) is None


def start_waiting(gate, kind=Kind.WRITE, **options):
    """Return a request whose view has started and is waiting for the write lock."""
    ticket = arrive(gate, kind, **options)
    assert has_started(ticket)
    gate.begin_wait(ticket, "default")
    return ticket


def grant_lock(ticket):
    ticket.on_granted()
    ticket.gate.end_wait(ticket)
