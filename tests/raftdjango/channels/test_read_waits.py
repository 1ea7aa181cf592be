"""The layer's own threads read without waiting for current data."""

from __future__ import annotations

from raftdjango.backends.sqlite3.read_waits import ReadWaiter
from tests.raftdjango.channels.support import drain, in_event_loop, numbered


@in_event_loop
async def test_the_layers_threads_never_wait_for_current_data(new_layer, monkeypatch):
    waits = []
    monkeypatch.setattr(ReadWaiter, "_prove", lambda *args: waits.append(args))
    layer = new_layer()
    await layer.group_add("chat", "jobs")
    await layer.group_send("chat", numbered(1))
    assert await drain(layer, "jobs") == [1]
    assert waits == []
