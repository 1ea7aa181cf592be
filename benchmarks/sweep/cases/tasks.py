"""Celery and `django.tasks`, with a worker of two processes on another machine."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import django
from celery import chain, chord, group
from django.apps import apps
from django.conf import settings

from benchmarks.sweep.case import REDIS, case, timed
from benchmarks.sweep.project import tasks
from benchmarks.sweep.project.tasks import app, block, echo, report
from tests.support.waiting import TIMEOUT_S

PROCESSES = 2
WORKER = ("celery", "-A", tasks.__name__, "worker", f"-c{PROCESSES}", "--without-mingle")
UNCONSUMED = {"queue": "unconsumed", "ignore_result": True}
COUNTDOWN_S = 0.1


def celery_case(title: str, size: int):
    return case("Celery", title, size=size, baseline=REDIS, background=(WORKER,))


def django_tasks_case(title: str, size: int):
    """Django has no backend for production, so the baseline does the same work with Celery."""
    return case(
        "`django.tasks`",
        title,
        size=size,
        baseline=REDIS._replace(title="Celery on Redis"),
        background=(WORKER,),
        unmet_requirement="Django 6.0" if django.VERSION < (6, 0) else None,
    )


def wait_for(condition: Callable[[], bool], pause_s: float = 0.002) -> None:
    """Poll at a constant rate. `wait_until()` backs off, which would add to the measured time."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "Timed out waiting for the worker."
        time.sleep(pause_s)


class Reports:
    """Counts the tasks that have called `report()`."""

    def __init__(self) -> None:
        self.directory = tempfile.mkdtemp(dir=settings.SWEEP_DIRECTORY)
        self._file = Path(self.directory, "reports")
        self._file.touch()

    def wait_for(self, count: int) -> int:
        wait_for(lambda: self._file.stat().st_size >= count)
        return self._file.stat().st_size


def purge_unconsumed() -> int:
    with app.connection_for_write() as broker:
        return broker.default_channel.queue_purge(UNCONSUMED["queue"])


@celery_case("Running {size} tasks in turn with `delay().get()`", 2)
def round_trip(size):
    with timed():
        return [echo.delay(number).get(TIMEOUT_S) for number in range(size)]


@celery_case("Sending {size} tasks one at a time", 10)
def delay(size):
    with timed():
        for number in range(size):
            echo.apply_async([number], **UNCONSUMED)
    return purge_unconsumed()


@celery_case("Sending a group of {size} tasks", 50)
def send_group(size):
    with timed():
        group([echo.s(number).set(**UNCONSUMED) for number in range(size)]).delay()
    return purge_unconsumed()


@celery_case("Running a chain of {size} tasks", 3)
def run_chain(size):
    with timed():
        return chain([echo.s() for _ in range(size)]).delay(7).get(TIMEOUT_S)


@celery_case("Running a chord of {size} tasks", 10)
def run_chord(size):
    with timed():
        return chord([echo.s(number) for number in range(size)], echo.s()).delay().get(TIMEOUT_S)


@celery_case("Reading the results of a finished group of {size} tasks", 20)
def read_results(size):
    results = group([echo.s(number) for number in range(size)]).freeze()
    for number, result in enumerate(results.results):
        app.backend.mark_as_done(result.id, number)
    with timed():
        return results.get(TIMEOUT_S)


@celery_case("Draining a backlog of {size} empty tasks without results", 20)
def backlog(size):
    return drain(size, work_s=0)


@celery_case("Draining a backlog of {size} tasks that each take 50 ms", 4)
def backlog_of_work(size):
    return drain(size, work_s=0.05)


def drain(size: int, work_s: float) -> int:
    reports = Reports()
    for count in range(1, PROCESSES + 1):
        block.delay(reports.directory)
        reports.wait_for(count)
    group([report.s(reports.directory, work_s) for _ in range(size)]).delay()
    with timed():
        Path(reports.directory, "resume").touch()
        return reports.wait_for(PROCESSES + size)


@celery_case("Running {size} tasks with a `countdown` of 0.1 seconds", 10)
def countdown(size):
    reports = Reports()
    delayed = report.s(reports.directory).set(countdown=COUNTDOWN_S)
    with timed():
        group([delayed.clone() for _ in range(size)]).delay()
        return reports.wait_for(size)


@django_tasks_case("Enqueuing {size} tasks, and waiting for their results", 5)
def django_tasks(size):
    if not apps.is_installed("raftdjango"):
        with timed():
            results = [echo.delay(number) for number in range(size)]
            return [result.get(TIMEOUT_S) for result in results]
    with timed():
        results = [tasks.django_echo.enqueue(number) for number in range(size)]
        return list(map(return_value, results))


def return_value(result) -> object:
    def is_finished() -> bool:
        result.refresh()
        return result.is_finished

    wait_for(is_finished, pause_s=0.01)
    return result.return_value
