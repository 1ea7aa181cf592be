"""The stacks of other threads and greenlets are read correctly and safely."""

from __future__ import annotations

import gc
import sys
import threading

from greenlet import getcurrent, greenlet

from raftdjango.backends.sqlite3.idle.stacks import current_greenlet, read_stack


def test_a_suspended_greenlet_is_not_confused_with_the_running_code():
    def charge():
        getcurrent().parent.switch(current_greenlet())

    payment = greenlet(charge)
    stack = read_stack(threading.get_ident(), payment.switch())
    assert [frame.function for frame in stack] == ["charge"]


def test_garbage_collection_is_paused_where_it_could_deadlock(monkeypatch):
    was_enabled = []

    def current_frames():
        was_enabled.append(gc.isenabled())
        return {}

    monkeypatch.setattr(sys, "_current_frames", current_frames)
    assert read_stack(0, None) == []
    assert was_enabled == [sys.version_info >= (3, 12)]
    assert gc.isenabled()
