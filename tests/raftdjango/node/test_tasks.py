"""Tasks, threads, timers and waits end when they are cancelled, and lose no error."""

from __future__ import annotations

import asyncio
import math
import threading
from itertools import islice

import pytest

from raftdjango.node.tasks import (
    Stopped,
    Tasks,
    backoff_delays,
    cancel_on,
    next_tick,
    offload,
    post_to_loop,
    run_periodically,
    wait_for,
    wait_until,
)
from tests.support.node.loops import finish
from tests.support.simulated_nodes.clockwork import sleep


async def endless(notes: list[str]) -> None:
    """Run until cancelled, and then take a second to clean up."""
    notes.append("begun")
    try:
        await asyncio.Future()
    finally:
        await asyncio.sleep(1)
        notes.append("tidied")


def cancel(task: asyncio.Task) -> None:
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        finish(task)


def test_closing_cancels_the_tasks_and_waits_for_their_end(loop):
    tasks = Tasks()
    notes = []
    task = tasks.start(endless(notes))
    assert finish(tasks.start(asyncio.sleep(1, "result"))) == "result"
    tasks.check()
    finish(tasks.close())
    assert (task.cancelled(), notes) == (True, ["begun", "tidied"])
    with pytest.raises(Stopped):
        tasks.check()


def test_a_task_that_is_started_after_closing_never_runs(loop):
    tasks = Tasks()
    notes = []
    finish(tasks.close())
    task = tasks.start(endless(notes))
    sleep(1)
    assert (task.cancelled(), notes) == (True, [])


def test_the_error_of_a_task_reaches_the_event_loop(loop):
    Tasks().start(wait_until(lambda: 1 / 0))
    # The simulator raises exceptions that a real event loop would only log.
    with pytest.raises(ZeroDivisionError):
        sleep(1)


def test_offloaded_work_runs_in_another_thread_and_gives_its_result_or_error():
    assert asyncio.run(offload(threading.current_thread)) is not threading.current_thread()
    assert asyncio.run(offload(divmod, 7, 2)) == (3, 1)
    with pytest.raises(ZeroDivisionError):
        asyncio.run(offload(divmod, 7, 0))


@pytest.mark.parametrize("divisor", [1, 0])
def test_cancelling_leaves_the_thread_behind_and_drops_its_outcome(loop, divisor):
    ended = []

    def work() -> float:
        sleep(10)
        ended.append(True)
        return 1 / divisor

    task = loop.create_task(offload(work))
    sleep(1)
    cancel(task)
    assert not ended
    sleep(10)
    assert ended


def test_a_thread_may_outlast_the_event_loop():
    loop = asyncio.new_event_loop()
    called = []
    loop.close()
    post_to_loop(loop, called.append, True)
    assert not called


def test_run_periodically_calls_immediately_and_at_each_period(loop):
    loop.now_s = 100.5
    times = []
    task = loop.create_task(run_periodically(2.0, lambda: times.append(loop.time())))
    sleep(6)
    cancel(task)
    sleep(6)
    assert times == [100.5, 102, 104, 106]


def test_run_periodically_continues_after_an_error(loop):
    loop.create_task(run_periodically(1.0, lambda: 1 / 0))
    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            loop.run(lambda: False, 2)


def test_a_timer_that_fires_a_little_early_does_not_fire_twice(loop):
    loop.now_s = math.nextafter(102, 0)
    assert next_tick(loop, 2.0) == 104


def test_wait_until_returns_whether_condition_was_met_in_time(loop):
    loop.now_s = 100.0
    assert finish(wait_until(lambda: True, 0))
    assert finish(wait_until(lambda: loop.time() >= 102, 5, pause_s=1))
    assert loop.time() == 102
    assert not finish(wait_until(lambda: False, 5, pause_s=1))
    assert loop.time() == 107
    waiting = loop.create_task(wait_until(lambda: False, pause_s=60))
    sleep(3600)
    cancel(waiting)


def test_wait_for_returns_whether_the_event_came_in_time(loop):
    loop.now_s = 100.0
    event = asyncio.Event()
    loop.call_at(107, event.set)
    assert (finish(wait_for(event, 5)), loop.time()) == (False, 105)
    assert (finish(wait_for(event, 5)), loop.time()) == (True, 107)
    assert finish(wait_for(event, 0))


def test_wait_for_keeps_a_cancellation_that_comes_with_the_event(loop):
    event = asyncio.Event()
    waiting = loop.create_task(wait_for(event, 5))
    sleep(1)
    event.set()
    cancel(waiting)


def test_cancel_on_returns_result_or_error_of_work_that_ends_first(loop):
    event = asyncio.Event()
    assert finish(cancel_on(event, asyncio.sleep(1, "result"))) == "result"
    with pytest.raises(ZeroDivisionError):
        finish(cancel_on(event, wait_until(lambda: 1 / 0)))
    sleep(0)
    assert not asyncio.all_tasks()


def test_cancel_on_cancels_the_work_and_waits_for_it(loop):
    event = asyncio.Event()
    notes = []
    loop.call_later(5, event.set)
    with pytest.raises(Stopped):
        finish(cancel_on(event, endless(notes)))
    assert notes == ["begun", "tidied"]


def test_cancel_on_starts_nothing_if_event_is_set(loop):
    event = asyncio.Event()
    notes = []
    event.set()
    with pytest.raises(Stopped):
        finish(cancel_on(event, endless(notes)))
    assert not notes


def test_cancelling_cancel_on_cancels_its_work(loop):
    notes = []
    task = loop.create_task(cancel_on(asyncio.Event(), endless(notes)))
    sleep(1)
    cancel(task)
    sleep(2)
    assert notes == ["begun", "tidied"]
    assert not asyncio.all_tasks()


def test_pauses_double_up_to_the_limit():
    assert list(islice(backoff_delays(1, 5), 5)) == [1, 2, 4, 5, 5]
    assert next(backoff_delays(9, 5)) == 5
    assert next(islice(backoff_delays(1.0, 5.0), 2000, None)) == 5
