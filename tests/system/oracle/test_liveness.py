"""The lock monitor reports deadlocks and starvation, and nothing else."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.backends.sqlite3.modes import HOLD_LIMIT_S
from raftdjango.backends.sqlite3.write_lock import WriteLock
from tests.support.waiting import wait_until
from tests.system.oracle import liveness
from tests.system.oracle.liveness import OVERTAKES_MAX, LockMonitor, run_in_threads


@pytest.fixture
def monitor():
    def grant(lock, mode, **options):
        lock.meanwhile()
        return True

    with (
        mock.patch.multiple(WriteLock, acquire=grant, release_write_lock=mock.Mock()),
        LockMonitor().installed() as monitor,
    ):
        yield monitor


def acquire(alias, meanwhile=lambda: None):
    WriteLock.acquire(SimpleNamespace(alias=alias, meanwhile=meanwhile), None)


@pytest.mark.parametrize(
    ("rival_count", "rival_aliases", "is_starved"),
    [
        (OVERTAKES_MAX + 1, ["default"], True),
        (OVERTAKES_MAX, ["default"], False),
        (OVERTAKES_MAX + 1, ["other", "default"], False),
    ],
)
def test_only_first_requests_count_as_overtaking(monitor, rival_count, rival_aliases, is_starved):
    def run_rivals():
        for _ in range(rival_count):
            monitor.begin_program()
            for alias in rival_aliases:
                acquire(alias)

    findings = monitor.begin_program()
    with ThreadPoolExecutor() as pool:
        acquire("default", meanwhile=lambda: pool.submit(run_rivals).result())
    assert bool(findings) == is_starved


def test_timeout_is_reported_even_if_the_last_attempt_succeeds(monitor, monkeypatch):
    monkeypatch.setattr(liveness, "ACQUIRE_TIMEOUT_S", 0)
    findings = monitor.begin_program()
    acquire("default")
    assert findings == ["Timeout: a request for the lock of 'default' has expired."]


def test_holder_that_reaches_its_limit_is_reported(monitor):
    findings = monitor.begin_program()
    granted_at = time.monotonic() - HOLD_LIMIT_S
    hold = SimpleNamespace(alias="default", thread_id=threading.get_ident(), granted_at=granted_at)
    WriteLock.release_write_lock(SimpleNamespace(hold=hold))
    assert findings == ["Deadlock: the lock of 'default' has expired."]


def test_threads_continue_until_the_slowest_has_made_progress(monkeypatch):
    monkeypatch.setattr(liveness, "connections", mock.Mock())
    seeds = set()

    def run_program(seed):
        if seed == "round/1/0":
            wait_until(lambda: "round/0/5" in seeds, "more programs of the other thread")
        seeds.add(seed)

    assert run_in_threads(run_program, "round", threads=2, until=0) == []
    assert "round/1/0" in seeds
