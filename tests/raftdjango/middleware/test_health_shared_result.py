import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from raftdjango.middleware import health
from raftdjango.middleware.health import SharedResult
from tests.support.waiting import TIMEOUT_S, wait_until


@pytest.fixture
def now(monkeypatch):
    monotonic = mock.Mock(return_value=0)
    monkeypatch.setattr(health, "time", mock.Mock(monotonic=monotonic))
    return monotonic


def test_a_result_is_reused_only_briefly(now):
    result = SharedResult(itertools.count().__next__)
    assert [result.get(), result.get()] == [0, 0]
    now.return_value = 1
    assert result.get() == 1


def test_concurrent_callers_share_one_slow_call(now):
    may_finish = threading.Event()
    calls = []

    def compute():
        calls.append(None)
        assert may_finish.wait(TIMEOUT_S)
        return len(calls)

    result = SharedResult(compute)
    with ThreadPoolExecutor(10) as pool:
        futures = [pool.submit(result.get) for _ in range(10)]
        may_finish.set()
        assert {future.result() for future in futures} == {1}

        may_finish.clear()
        now.return_value = 1
        refresh = pool.submit(result.get)
        wait_until(lambda: len(calls) == 2, "the second call")
        assert result.get() == 1
        may_finish.set()
        assert refresh.result() == 2
