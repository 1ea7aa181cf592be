import hashlib
import itertools
import threading

import pytest

from raftdjango.middleware.admission import slots
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("wakeups", "cpu_share", "expires_at"),
    [
        pytest.param(lambda: 7, 1, 0.02, id="asleep in a busy process"),
        pytest.param(itertools.count().__next__, 0, 0.1, id="polling in an idle process"),
        pytest.param(itertools.count().__next__, 1, 2.01, id="competing for the GIL"),
        pytest.param(lambda: None, 0, 2.01, id="waiting for a CPU"),
    ],
)
def test_when_a_view_loses_its_slot(monkeypatch, clock, wakeups, cpu_share, expires_at):
    monkeypatch.setattr(slots, "_count_wakeups", lambda thread: wakeups())
    clock.cpu_share = cpu_share
    slot = slots.Slot(threading.current_thread())
    while not slot.has_expired():
        clock.now = round(clock.now + 0.01, 2)
    assert clock.now == expires_at


def test_linux_tells_a_sleeping_thread_from_a_running_thread():
    may_work = threading.Event()
    must_stop = threading.Event()

    def work():
        may_work.wait()
        while not must_stop.is_set():
            hashlib.pbkdf2_hmac("sha256", b"", b"", 10_000)  # This releases the GIL.

    thread = threading.Thread(target=work)
    thread.start()
    try:
        wait_until(lambda: slots._count_wakeups(thread), "the thread to sleep")
        may_work.set()
        wait_until(lambda: slots._count_wakeups(thread) is None, "the thread to run")
    finally:
        must_stop.set()
        may_work.set()
        thread.join()
