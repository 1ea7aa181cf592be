"""Fixtures for the tests that connect peers over loopback."""

from __future__ import annotations

import pytest

from raftdjango.node.link import client as calls
from raftdjango.node.link.http import server
from tests.support.waiting import TIMEOUT_S


@pytest.fixture(autouse=True)
def patient_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from reaching the short timeouts. A test of one of them sets it."""
    # A call that times out loses the items that wait for it, and no Raft repeats them here.
    monkeypatch.setattr(calls, "CONNECT_S", 2 * TIMEOUT_S)
    monkeypatch.setattr(server, "ON_LOOP_S", 2 * TIMEOUT_S)
    monkeypatch.setattr(server, "LINGER_S", 2 * TIMEOUT_S)
