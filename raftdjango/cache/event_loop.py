"""Lets async code call the cache's synchronous methods, as it can with Redis.

Django itself makes such calls, for example in `cache_page` and `{% cache %}`, but it forbids
database access on an event loop's thread. The cache therefore runs its queries on a helper thread,
and blocks the loop until they finish. Values are still pickled on the caller's thread, so a lazy
queryset raises `SynchronousOnlyOperation` as usual.

The helper threads have their own connections and never need the loop. A helper may wait for the
write lock of a transaction that is itself waiting for the loop. The backend's watchdog makes that
transaction yield the lock (see `backends/node_client/event_loops.py`).
"""

from __future__ import annotations

import asyncio
import functools
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, TypeVar, cast

from asgiref.sync import AsyncToSync
from django.db import connections

from raftdjango.backends.node_client import work
from raftdjango.backends.node_client.event_loops import blocking_event_loop, in_event_loop
from raftdjango.backends.sqlite3.replication import test_runner_connections
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.backends.base.base import BaseDatabaseWrapper

T = TypeVar("T")
Method = TypeVar("Method", bound="Callable[..., Any]")

CALLING_THREAD_TIMEOUT_S = 1.0
"""Time after which a busy calling thread is assumed to be waiting for the event loop."""

_helpers = PerProcess(ThreadPoolExecutor)
"""The threads start on demand, and each event loop uses one thread at a time."""
_thread_state = threading.local()
_UNSET = object()


def outside_event_loop(method: Method) -> Method:
    """Decorate a method that uses the database `self.alias`, so that async code can call it.

    The call counts as one statement (see `backends/node_client/work.py`). Otherwise, its commit or
    its change of threads would look like a call to another service, and the caller would need new
    proofs.
    """

    @functools.wraps(method)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        def call_after_changing_threads() -> Any:
            work.after_statement()
            return method(self, *args, **kwargs)

        work.before_statement()
        try:
            if not in_event_loop():
                return method(self, *args, **kwargs)
            with blocking_event_loop():
                return _call_on_another_thread(self.alias, call_after_changing_threads)
        finally:
            work.after_statement()

    return cast("Method", wrapper)


def is_helper_thread() -> bool:
    """Return whether this thread is running a cache call on behalf of an event loop."""
    return getattr(_thread_state, "is_helper", False)


def call_on_helper_thread(function: Callable[[], T]) -> T:
    """Call a function on a thread that has its own connections, and wait for the result."""
    return start_on_helper_thread(function).result()


def start_on_helper_thread(function: Callable[[], T]) -> Future[T]:
    """Start a function on a thread that has its own connections."""
    return _helpers.get().submit(_call_and_clean_up, function)


def call_on_transaction_thread(function: Callable[[], T]) -> T | None:
    """Call a function on the thread that owns the caller's transactions, or else return None.

    For a coroutine, that is the thread that is waiting in `async_to_sync()`, if there is one.
    """
    if not in_event_loop():
        return function()
    try:
        future = _start_on_calling_thread(functools.partial(copy_context().run, function))
    except RuntimeError:
        return None  # This task has outlived the `async_to_sync()` call that created it.
    return None if future is None else future.result()


def _start_on_calling_thread(function: Callable[[], T]) -> Future[T] | None:
    """Start a function on the thread in `async_to_sync()`. Return None if it is absent or busy."""
    loop_executor = AsyncToSync.loop_thread_executors.get(asyncio.get_running_loop())
    executor = getattr(AsyncToSync.executors, "current", None) or loop_executor
    if executor is None:
        return None
    future: Future[T] = executor.submit(function)
    wait([future], CALLING_THREAD_TIMEOUT_S)
    return None if future.cancel() else future


def _call_on_another_thread(alias: str, function: Callable[[], T]) -> T:
    """Call a function with the caller's context variables, and keep its changes to them.

    The variables include the consistency level and the position of the caller's last write.
    """
    context = copy_context()
    in_context = functools.partial(context.run, function)
    test_connection = test_runner_connections.get(alias)
    try:
        if test_connection is not None and test_connection.in_atomic_block:
            return _call_in_test_transaction(test_connection, in_context)
        return call_on_helper_thread(in_context)
    finally:
        for variable, value in context.items():
            if variable.get(_UNSET) is not value:
                variable.set(value)


def _call_and_clean_up(function: Callable[[], T]) -> T:
    """Call a function on a helper thread, and close the connections that must not be reused."""
    _thread_state.is_helper = True
    try:
        return function()
    finally:
        for connection in connections.all(initialized_only=True):
            if connection.errors_occurred or connection.alias in test_runner_connections:
                connection.close()


def _call_in_test_transaction(connection: BaseDatabaseWrapper, function: Callable[[], T]) -> T:
    """Call a function on the connection of a `TestCase`, whose entries no other connection sees.

    Prefer the test's own thread, because other coroutines may be running queries on it. If that
    thread is running the event loop or waiting for it, lend its connection to a helper thread.
    """
    on_connection = functools.partial(_call_on_connection, connection, function)
    future = _start_on_calling_thread(on_connection)
    return call_on_helper_thread(on_connection) if future is None else future.result()


def _call_on_connection(connection: BaseDatabaseWrapper, function: Callable[[], T]) -> T:
    own_connection = connections[connection.alias]
    connections[connection.alias] = connection
    connection.inc_thread_sharing()
    try:
        return function()
    finally:
        connection.dec_thread_sharing()
        connections[connection.alias] = own_connection
