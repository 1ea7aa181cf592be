"""A long query releases the write lock, unless its transaction depends on keeping the lock."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from django.db import connection, transaction
from django.db.models import Func, IntegerField
from django.http import HttpResponse
from django.test import RequestFactory

from raftdjango.backends.sqlite3 import conflicts, history, transaction_state
from raftdjango.backends.sqlite3.lock_hold import LockHold
from raftdjango.exceptions import TransactionConflict
from raftdjango.middleware import RetryMiddleware
from raftdjango.transaction import atomic_retry, transaction_mode
from tests.support.backend.block_support import create, has_lock, keeper, meanwhile, names
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account, Tag
from tests.support.backend.yielding import age_hold
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)


class SlowQuery:
    """A query during which another thread writes. It runs until the watchdog has decided."""

    def __init__(self, threads: ThreadPoolExecutor) -> None:
        self._threads = threads
        self._lock = connection.replication.transaction.lock
        self.rows = Account.objects.annotate(
            slow=Func("id", function="slow", output_field=IntegerField())
        )
        self.let_writer_pass: list[bool] = []
        """For each execution, whether the other thread could write in the meantime."""
        connection.connection.create_function("slow", 1, self._wait)

    def _wait(self, key: int) -> int:
        hold = self._lock.hold
        slug = str(len(self.let_writer_pass))
        writer = self._threads.submit(elsewhere, lambda: Tag.objects.create(slug=slug))
        wait_until(lambda: writer.done() or hold.has_waiters, "the watchdog")
        checked_s = hold.last_check_s
        wait_until(lambda: writer.done() or hold.last_check_s > checked_s, "its next check")
        self.let_writer_pass.append(writer.done())
        return key

    def run(self, fetch=list, time_left_s: float = 0) -> list[Account]:
        """Run the query as if its transaction had this much time left, if it may yield at all."""

        def start_query(hold, **limits):
            hold.query_deadline = time.monotonic() + time_left_s

        with mock.patch.object(LockHold, "start_query", start_query):
            return fetch(self.rows.all())


@pytest.fixture
def query():
    create("ada")
    with ThreadPoolExecutor() as threads:
        yield SlowQuery(threads)
    connection.close()


FETCHES = {
    "list": list,
    "iterator": lambda rows: list(rows.iterator(chunk_size=1)),
    "select_for_update": lambda rows: list(rows.select_for_update()),
}


@pytest.mark.parametrize("name", FETCHES)
def test_long_query_lets_a_writer_pass(query, name):
    with transaction.atomic():
        assert [account.name for account in query.run(FETCHES[name])] == ["ada"]
        assert query.let_writer_pass[0]
        assert not has_lock()
        if name == "select_for_update":
            assert len(keeper().rows) == 1
        else:
            assert (Tag.objects.count(), len(query.let_writer_pass)) == (0, 1)


def test_later_write_replays_the_query_which_then_keeps_the_lock(query):
    with transaction.atomic():
        query.run()
        query.run(lambda rows: create("bob"))
    assert (query.let_writer_pass, names()) == ([True, False], ["ada", "bob"])


def test_later_write_conflicts_if_a_result_has_changed(query):
    with pytest.raises(TransactionConflict, match=r'during a query.*mode\("IMMEDIATE"\)'):
        transaction.atomic(count_and_save)(query)
    with transaction_mode("IMMEDIATE"):
        transaction.atomic(count_and_save)(query)
    assert names() == ["ada", "counted 1"]


def count_and_save(query: SlowQuery) -> None:
    count = Tag.objects.count()
    query.run()
    create(f"counted {count}")


def retry_as_view(function) -> None:
    def get_response(request):
        middleware.process_view(request, function, (), {})
        try:
            transaction.atomic(function)()
        except TransactionConflict as conflict:
            if (response := middleware.process_exception(request, conflict)) is None:
                raise
            return response
        return HttpResponse()

    middleware = RetryMiddleware(get_response)
    middleware(RequestFactory().put("/"))


RETRIES = {
    "atomic_retry": lambda function: atomic_retry(function)(),
    "few attempts": lambda function: atomic_retry(attempts=2)(function)(),
    "middleware": retry_as_view,
}


@pytest.mark.parametrize("name", RETRIES)
def test_second_attempt_keeps_the_lock_during_a_long_query(query, name):
    RETRIES[name](lambda: count_and_save(query))
    assert (query.let_writer_pass, names()) == ([True, False], ["ada", "counted 1"])


def test_retries_keep_their_mode_if_that_is_requested(query):
    with pytest.raises(TransactionConflict):
        atomic_retry(attempts=3, exclusive_after=None)(count_and_save)(query)
    assert query.let_writer_pass == [True] * 3


@pytest.mark.parametrize(("limit_s", "attempt_count"), [(0, 2), (600, 6)], ids=["slow", "quick"])
@pytest.mark.usefixtures("without_keep_lock")
def test_slow_statements_need_two_attempts_without_keep_lock(monkeypatch, limit_s, attempt_count):
    monkeypatch.setattr(transaction_state, "READER_HOLD_LIMIT_S", limit_s)
    attempts = []

    @atomic_retry
    def count_and_save():
        attempts.append(Tag.objects.count())
        if not connection.replication.transaction.state.mode.is_firm:
            meanwhile(lambda: Tag.objects.create(slug=str(len(attempts))))
        create("counted")

    count_and_save()
    assert len(attempts) == attempt_count


def test_statement_that_exceeds_the_hold_limit_is_tried_only_twice():
    function = mock.Mock(side_effect=conflicts.held_too_long(30), __name__="function")
    with pytest.raises(TransactionConflict, match="IMMEDIATE"):
        atomic_retry(function)()
    assert function.call_count == 2


def test_query_within_the_time_limit_keeps_the_lock_whatever_the_timeout(query, monkeypatch):
    monkeypatch.setattr(connection.replication.transaction.lock, "timeout_s", 0)
    with transaction.atomic():
        list(query.rows)
    assert query.let_writer_pass == [False]


def test_query_at_the_time_limit_is_not_interrupted(query):
    with transaction.atomic():
        names()
        age_hold(30)
        assert len(query.rows) == 1
    assert query.let_writer_pass == [True]


def test_query_after_a_write_keeps_the_lock(query):
    with transaction.atomic():
        Account.objects.update(balance=1)
        query.run()
    assert query.let_writer_pass == [False]


BLOCKS = {
    "IMMEDIATE": lambda: transaction_mode("IMMEDIATE"),
    "migration": lambda: connection.replication.transaction.local.migrating(),
    "too large to replay": lambda: mock.patch.object(history, "STEPS_MAX", 0),
}


@pytest.mark.parametrize("name", BLOCKS)
def test_long_query_keeps_the_lock(query, name):
    with BLOCKS[name](), transaction.atomic():
        names()
        query.run()
    assert query.let_writer_pass == [False]
