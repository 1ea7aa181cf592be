"""A chord's callback runs once after all its tasks finish, even if tasks are repeated or fail."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery, exceptions, group, uuid
from celery.app.task import Context
from celery.states import FAILURE, STARTED, SUCCESS
from django.db import connection
from django.test import TransactionTestCase
from django.test.utils import CaptureQueriesContext
from django_celery_results.backends import DatabaseBackend
from django_celery_results.models import ChordCounter, TaskResult

from raftdjango.celery.broker.worker import WorkerProcessState
from raftdjango.celery.results import ResultBackend
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict

app = Celery("chords", backend="raftdjango.celery.results.ResultBackend", set_as_current=False)


@app.task
def number(value: int) -> int:
    return value


@app.task
def add_up(values: list[int]) -> int:
    return sum(values)


class TestWaiting(TransactionTestCase):
    def setUp(self) -> None:
        self.pauses_s: list[float] = []
        self.duration_s = math.inf
        self.result = app.AsyncResult(uuid())
        clock = SimpleNamespace(monotonic=lambda: sum(self.pauses_s), sleep=self.sleep)
        self.enterContext(patch("raftdjango.celery.results.time", clock))

    def sleep(self, seconds: float) -> None:
        self.pauses_s.append(seconds)
        if sum(self.pauses_s) >= self.duration_s:
            app.backend.mark_as_done(self.result.id, 7)

    def test_the_result_of_a_short_task_arrives_soon_after_its_end(self) -> None:
        self.duration_s = 0.04
        assert self.result.get(timeout=1) == 7
        assert self.duration_s <= sum(self.pauses_s) <= 1.25 * self.duration_s

    def test_a_long_wait_polls_at_the_callers_interval_until_its_timeout(self) -> None:
        with pytest.raises(exceptions.TimeoutError):
            self.result.get(timeout=10, interval=1)
        assert max(self.pauses_s) == 1
        assert len(self.pauses_s) < 40
        assert sum(self.pauses_s) == pytest.approx(10)

    def test_a_slow_callback_runs_only_once_in_each_interval(self) -> None:
        self.duration_s = 0.5
        assert self.result.get(timeout=1, on_interval=lambda: self.pauses_s.append(0.2)) == 7
        assert self.pauses_s == [0.2, 0.5]

    def test_a_timeout_of_zero_does_not_wait(self) -> None:
        with pytest.raises(exceptions.TimeoutError):
            self.result.get(timeout=0)
        assert self.pauses_s == []


class TestChords(TransactionTestCase):
    def setUp(self) -> None:
        self.backend = app.backend
        self.called: list[tuple[Any, ...]] = []
        patching = patch.object(
            add_up, "apply_async", lambda args, *a, **k: self.called.append(tuple(args))
        )
        patching.start()
        self.addCleanup(patching.stop)
        callback = add_up.s()
        callback.freeze()
        header = group(number.s(value) for value in (1, 2, 3)).freeze()
        self.backend.apply_chord((header.id, header.results), callback)
        self.requests = [
            SimpleNamespace(id=result.id, group=header.id, chord=callback)
            for result in header.results
        ]

    def done(self, position: int, state: str = SUCCESS) -> None:
        """Store a task's result and notify the chord, as a worker does."""
        request = self.requests[position]
        self.backend.store_result(request.id, position + 1, state)
        self.backend.on_chord_part_return(request, state, position + 1)

    def test_a_chord_calls_back_once_despite_a_repeated_result(self) -> None:
        self.done(0)
        self.done(1)
        assert not self.called
        self.done(2)
        self.done(2)
        assert self.called == [([1, 2, 3],)]
        assert not ChordCounter.objects.exists()

    def test_tasks_that_ignore_their_results_still_complete_the_chord(self) -> None:
        for value, request in enumerate(self.requests):
            context = Context(vars(request), ignore_result=True)
            self.backend.mark_as_done(request.id, value, context, store_result=False)
        assert self.called == [([0, 1, 2],)]

    def test_a_task_that_is_run_again_counts_once(self) -> None:
        for _ in range(3):
            self.done(0)
        assert not self.called
        self.done(1)
        self.done(2)
        assert len(self.called) == 1

    def test_a_task_that_was_seen_finished_and_runs_again_is_waited_for(self) -> None:
        self.done(2)
        TaskResult.objects.update(status=STARTED)
        self.done(1)
        self.done(0)
        assert not self.called
        self.done(2)
        assert self.called == [([1, 2, 3],)]

    def test_the_tasks_of_a_nested_group_are_waited_for(self) -> None:
        results = [app.AsyncResult(request.id) for request in self.requests]
        nested = [results[0], app.GroupResult("inner", results[1:])]
        self.backend.apply_chord(("outer", nested), add_up.s())
        for request in self.requests:
            request.group = "outer"
        self.done(0)
        self.done(2)
        assert not self.called
        self.done(1)
        assert self.called == [([1, [2, 3]],)]

    def test_a_task_costs_the_same_in_a_chord_of_any_size(self) -> None:
        def queries(size: int, order: int) -> list[int]:
            """Return the length of each query caused by the second through fifth tasks."""
            name = f"{size:04}{order:+}"
            results = [app.AsyncResult(f"{name}-{number:04}") for number in range(size)]
            self.backend.apply_chord((name, results), add_up.s())
            lengths = []
            for result in results[::order][:5]:
                self.backend.store_result(result.id, 1, SUCCESS)
                with CaptureQueriesContext(connection) as captured:
                    request = SimpleNamespace(id=result.id, group=name)
                    self.backend.on_chord_part_return(request, SUCCESS, 1)
                lengths.append([query["sql"] for query in captured])
            later = [sql for part in lengths[1:] for sql in part]
            assert not any("sub_tasks" in sql for sql in later)
            return [len(sql) for sql in later]

        for order in (1, -1):
            assert queries(3000, order) == queries(40, order)

    def test_a_conflict_loses_no_callback(self) -> None:
        self.done(0)
        self.done(1)
        first = [TransactionConflict("another was first"), None]
        select_for_update = ChordCounter.objects.select_for_update

        def conflicting() -> Any:
            if first and (error := first.pop(0)):
                raise error
            return select_for_update()

        with patch.object(ChordCounter.objects, "select_for_update", conflicting):
            self.done(2)
        assert len(self.called) == 1

    def test_a_result_is_stored_once_there_is_a_majority(self) -> None:
        store = ResultBackend._store_result
        errors = [ClusterUnavailable("no majority")]

        def failing(*args: Any, **options: Any) -> Any:
            if errors:
                raise errors.pop()
            return store(*args, **options)

        with patch.object(ResultBackend, "_store_result", failing):
            self.done(0)
        assert self.backend.get_state(self.requests[0].id) == SUCCESS

    def test_failed_task_ends_the_chord_without_its_callback(self) -> None:
        self.done(0)
        self.done(1)
        request = self.requests[2]
        self.backend.store_result(request.id, ValueError("no"), FAILURE)
        self.backend.on_chord_part_return(request, FAILURE, ValueError("no"))
        assert not self.called
        assert not ChordCounter.objects.exists()

    def test_two_workers_that_both_see_a_complete_chord_send_one_callback(self) -> None:
        self.done(0)
        self.done(1)
        with patch("raftdjango.celery.results._is_chord_complete", return_value=True):
            self.done(2)
            self.done(1)
        assert self.called == [([1, 2, 3],)]

    def test_a_worker_records_a_chord_once_there_is_a_majority(self) -> None:
        apply_chord = DatabaseBackend.apply_chord
        errors = [ClusterUnavailable("no majority"), CommitUncertain("unknown")]

        def failing(*args: Any, **options: Any) -> None:
            if errors:
                raise errors.pop()
            apply_chord(*args, **options)

        with (
            patch.object(WorkerProcessState, "is_worker", new=True),
            patch("raftdjango.celery.results.RETRY_DELAY_S", 0),
            patch.object(DatabaseBackend, "apply_chord", failing),
        ):
            self.backend.apply_chord(("later", [app.AsyncResult("part")]), add_up.s())
        assert ChordCounter.objects.filter(group_id="later").exists()
