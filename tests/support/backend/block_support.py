"""Helpers that interleave transactions, or take the write lock away at a chosen moment."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
from django.db import IntegrityError, connection, transaction

from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from concurrent.futures import Future

INSERT = "INSERT INTO backend_account (name, balance) VALUES (%s, 0)"


def has_lock() -> bool:
    return bool(connection.replication.has_write_lock)


def give_way() -> None:
    """Have the open transaction yield the write lock, as the watchdog does."""
    connection.replication.transaction.yield_lock()


def lose_lock() -> None:
    """Release the open transaction's locks on the leader, without telling the transaction."""
    connection.replication.client.unlock(connection.replication.transaction.lock.token)


def meanwhile(function: Callable[[], Any]) -> Any:
    """Yield the write lock, and run the function on other connections."""
    give_way()
    return elsewhere(function)


@contextmanager
def overtaken(function: Callable[[], Any]) -> Iterator[None]:
    """Drop the locks just before the next proposal, and run `function` on other connections."""
    client = connection.replication.client
    propose = client.propose
    left = [function]

    def late(*args: Any, **kwargs: Any) -> Any:
        if left:
            lose_lock()
            elsewhere(left.pop())
        return propose(*args, **kwargs)

    with mock.patch.object(client, "propose", late):
        yield
    assert not left, "nothing was proposed"


@contextmanager
def given_way_at(part: str, *, skip: int = 0) -> Iterator[list[str]]:
    """Yield the write lock once, from another thread, during a statement that contains `part`."""
    own = connection.replication.transaction
    driver = connection.connection
    watchdog = threading.Thread(target=own.yield_lock)
    seen: list[str] = []
    met: list[str] = []

    def began(sql: str) -> None:
        if part in sql and not met and own.lock.hold is not None:
            (seen if len(seen) < skip else met).append(sql)

    def step() -> None:
        if met and watchdog.ident is None:
            watchdog.start()
            # Use a timeout, because the thread may be waiting for this statement to finish.
            watchdog.join(1)

    driver.set_trace_callback(began)
    driver.set_progress_handler(step, 1)
    try:
        yield met
    finally:
        driver.set_trace_callback(None)
        driver.set_progress_handler(None, 1)
        if watchdog.ident is not None:
            watchdog.join(60)
            assert not watchdog.is_alive()


@contextmanager
def beside(function: Callable[[], Any]) -> Iterator[Future[Any]]:
    """Run the function in another thread, and wait for that thread when the block ends."""
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(elsewhere, function)
        yield future
        future.result()


@contextmanager
def kept_open(
    first: Callable[[], Any], last: Callable[[Any], Any] = id
) -> Iterator[Callable[[], None]]:
    """Keep a transaction open in another thread.

    The transaction calls `first` and waits until the yielded function is called or the `with` block
    ends. It then passes the result of `first` to `last`, and commits.
    """
    has_begun = threading.Event()
    resume = threading.Event()

    def block() -> None:
        with transaction.atomic():
            result = first()
            has_begun.set()
            assert resume.wait(60)
            last(result)

    with beside(block) as future:
        try:
            wait_until(lambda: has_begun.is_set() or future.done(), "the other transaction")
            yield resume.set
        finally:
            resume.set()


def until_wanted() -> None:
    """Wait until another transaction is waiting for this transaction's write lock."""
    client = connection.replication.client
    token = connection.replication.transaction.lock.token
    wait_until(lambda: client.keep_alive(token).should_yield, "a waiter")


def keeper() -> Any:
    """Return the leader's lock manager."""
    return connection.replication.client.cluster.leader.locks.manager


def names() -> list[str]:
    return list(Account.objects.order_by("name").values_list("name", flat=True))


def balance(name: str = "ada") -> int:
    return Account.objects.get(name=name).balance


def create(name: str) -> Account:
    return Account.objects.create(name=name)


def change_elsewhere(**values: object) -> None:
    meanwhile(lambda: Account.objects.filter(name="ada").update(**values))


def fails(function: Callable[[], Any], match: str = "constraint failed") -> None:
    """Assert that `function` raises `IntegrityError` in a nested `atomic()` block."""
    with pytest.raises(IntegrityError, match=match), transaction.atomic():
        function()


def many(sql: str, *params: Any) -> None:
    """Execute the statement once for each set of parameters."""
    with connection.cursor() as cursor:
        cursor.executemany(sql, params)


def lock_to_write() -> None:
    """Make the open transaction take both the cluster's write lock and SQLite's."""
    connection.replication.transaction.acquire_write_lock()
    connection.replication.transaction.router.start_writing()
