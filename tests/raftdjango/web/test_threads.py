import threading
from queue import SimpleQueue
from unittest import mock

from raftdjango.web import threads
from tests.support.waiting import TIMEOUT_S, wait_until


def run_job(pool):
    result = SimpleQueue()
    pool.submit(lambda: result.put(threading.current_thread()))
    wait_until(lambda: not pool.job_count, "the end of the job")
    return result.get_nowait()


def test_one_thread_does_all_the_work_after_a_burst():
    pool = threads.ThreadPool()
    burst = threading.Barrier(3)
    for _ in range(3):
        pool.submit(burst.wait)
    wait_until(lambda: not pool.job_count, "the end of the burst")
    used_threads = {run_job(pool) for _ in range(3)}
    pool.stop_idle_threads()
    for thread in threading.enumerate():
        if thread.name == "web request":
            thread.join()
    assert len(used_threads) == 1


def test_an_idle_thread_closes_its_database_connections_and_exits(monkeypatch):
    monkeypatch.setattr(threads, "IDLE_THREAD_S", 0)
    with mock.patch.object(threads, "connections") as connections:
        run_job(threads.ThreadPool()).join(TIMEOUT_S)
    connections.close_all.assert_called_once()
