"""Fault injection for testing how your code handles failed commits and stale reads.

    with inject(conflict, times=2):
        book(seat)  # The first two attempts fail with a conflict, and the third commits.

Faults can only be injected into test databases, so they cannot be left enabled in production.
"""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, Any
from unittest import mock

from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.base import BaseHandler
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.backends.sqlite3.consistent_reads import _sync_point_by_path
from raftdjango.backends.sqlite3.replication import component_overrides, replication_of
from raftdjango.testing.cluster import InProcessClient, InProcessCluster
from raftdjango.testing.injection import Fault, Injection, activate, deactivate
from raftdjango.testing.testcase import in_test_case
from raftdjango.transaction import positions
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from django.http import HttpRequest

    from raftdjango.testing.rewinding import SavedState

    States = dict[InProcessCluster, SavedState]

__all__ = [
    "Fault",
    "FaultNotMet",
    "Injection",
    "conflict",
    "constraint_conflict",
    "failed_wait",
    "inject",
    "lag",
    "unavailable",
    "uncertain",
]

conflict = Fault.CONFLICT
constraint_conflict = Fault.CONSTRAINT_CONFLICT
failed_wait = Fault.FAILED_WAIT
unavailable = Fault.UNAVAILABLE
uncertain = Fault.UNCERTAIN


class FaultNotMet(AssertionError):
    """The test triggered an injected fault less often than it had requested."""


@contextmanager
def inject(
    fault: Fault,
    *,
    times: int | None = 1,
    using: str = DEFAULT_DB_ALIAS,
    applied: bool = False,
    before: Callable[[], object] | None = None,
) -> Iterator[Injection]:
    """Make the next `times` commits to the database `using` fail with `fault`.

    Commits from all threads are affected. If `times` is None, every commit inside the block fails.
    Nested injections are triggered in the order in which they were entered.

    The `failed_wait` fault instead fails the next `times` waits for current data, such as the wait
    before a request's first read. The read raises `ClusterUnavailable`, so a request gets a 503.

    For the `uncertain` fault, `applied` determines whether the write is actually applied, and
    therefore what `CommitUncertain.resolve()` returns.

    If `before` is given, it is called in another thread just before each commit that fails. Use it
    to write a conflicting row. This requires a `TransactionTestCase`.

    Raise `FaultNotMet` on leaving the block if there were fewer than `times` commits, or if `times`
    is None and there were no commits at all.
    """
    injection = Injection(fault, times, applied=applied, before=before)
    _check_arguments(injection)
    _check_test_database(using)
    if before is not None and in_test_case(connections[using]):
        raise ImproperlyConfigured(
            "inject(before=...) cannot be used in a TestCase because the callback writes on a "
            "separate connection, which the test's transaction would block. Use "
            "TransactionTestCase or django_db(transaction=True)."
        )
    _commit_deferred_writes(using)
    activate(using, injection)
    try:
        yield injection
        _commit_deferred_writes(using)
    finally:
        deactivate(using, injection)
    _check_triggered(injection, using)


@contextmanager
def lag() -> Iterator[None]:
    """Serve each request in the block on a machine that has only the data from before the block.

    As in production, that machine catches up with a database when the request waits for current
    data or writes, so only a read under a level such as `local()` is stale. The code outside
    requests runs on one more such machine. All databases catch up at the end of the block.

    This requires a `TransactionTestCase`. Raise `FaultNotMet` on leaving the block if Django has
    not handled any request.
    """
    if not component_overrides:
        raise ImproperlyConfigured(
            "Cannot use lag() because there is no replicated test database. Run this code with "
            "Django's test runner or pytest-django."
        )
    if any(in_test_case(connections[alias]) for alias in component_overrides):
        raise ImproperlyConfigured(
            "lag() cannot be used in a TestCase, because the test's transaction always sees its "
            "own writes. Use TransactionTestCase or django_db(transaction=True)."
        )
    paths = [str(connections[alias].settings_dict["NAME"]) for alias in component_overrides]
    machines = LaggingMachines(InProcessCluster.of(path) for path in paths)
    with machines.installed():
        yield
    if not machines.request_count:
        raise FaultNotMet(
            "lag() had no effect, because Django did not handle any request in its block. Send "
            "requests with a test client instead of calling the views directly."
        )


def _check_arguments(injection: Injection) -> None:
    if injection.applied and injection.fault is not Fault.UNCERTAIN:
        raise ValueError("applied=True can only be used with the 'uncertain' fault.")
    if injection.before is not None and injection.fault is Fault.FAILED_WAIT:
        raise ValueError("The before argument cannot be used with the 'failed_wait' fault.")
    if injection.times is not None and injection.times < 1:
        raise ValueError(f"The times argument must be None or at least 1, not {injection.times}.")


def _check_test_database(using: str) -> None:
    replication = getattr(connections[using], "replication", None)
    if replication is None:
        raise ImproperlyConfigured(
            f"Cannot inject faults into {using!r} because it is not a replicated database."
        )
    if not isinstance(replication.client, InProcessClient):
        raise ImproperlyConfigured(
            f"Cannot inject faults into {using!r} because it is not a test database. Run this code "
            "with Django's test runner or pytest-django."
        )


def _check_triggered(injection: Injection, using: str) -> None:
    """Raise `FaultNotMet` if the fault was triggered less often than requested."""
    if injection.happened and (injection.times is None or injection.is_exhausted):
        return
    expected = "at least once" if injection.times is None else f"{injection.times} time(s)"
    if injection.fault is Fault.FAILED_WAIT:
        reason = (
            "Too few reads waited for current data. A read does not wait under local(), or if its "
            "request or transaction has already waited."
        )
    else:
        reason = "The test did not commit enough transactions."
    raise FaultNotMet(
        f"Expected the {injection.fault.name.lower()} fault to occur {expected} on database "
        f"{using!r}, but it occurred {injection.happened} time(s). {reason}"
    )


def _commit_deferred_writes(using: str) -> None:
    """Commit any writes that are still pending in a `TestCase`, for example after a `delete()`.

    Otherwise, a write made before `inject()` could trigger the fault, and a write made at the end
    of the block could miss it.
    """
    if in_test_case(connections[using]):
        replication_of(connections[using]).transaction.router.commit_pending_block()


class LaggingMachines:
    """The machines of the requests, and the machine of the code outside requests.

    There is only one file for each database, so the machines take turns in it. A request begins
    with the state that the file had when the lag began. Afterward, the file returns to the state
    that the test's own code has last seen. Nothing here decides what a read may see: the production
    code waits or writes as usual, and `InProcessClient` then lets the file catch up.
    """

    def __init__(self, clusters: Iterable[InProcessCluster]) -> None:
        self.request_count = 0
        self._clusters = set(clusters)
        self._lock = PerProcess(threading.Lock)
        self._running_count = 0
        self._began_at = time.monotonic()
        self._initial: States = {}
        self._outside: States = {}
        """While requests are running, the state of the machine of the code outside requests."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Make the machines lag during the block, and let every database catch up at its end."""
        with ExitStack() as stack:
            for cluster in self._clusters:
                self._initial[cluster] = cluster.rewinder.save()
                stack.enter_context(closing(self._initial[cluster].copy))
                stack.callback(cluster.rewinder.catch_up)
            stack.enter_context(self._handlers_wrapped())
            # A position that one machine has reached says nothing about the next machine.
            stack.enter_context(mock.patch.object(positions, "REMEMBER_APPLIED_S", -1))
            yield

    @contextmanager
    def _handlers_wrapped(self) -> Iterator[None]:
        # Django's signals are no alternative, because `request_finished` is never sent if a test
        # does not consume a streaming response.
        get_response = BaseHandler.get_response
        get_response_async = BaseHandler.get_response_async

        def wrapper(handler: BaseHandler, request: HttpRequest) -> Any:
            response = None
            self._begin_request()
            try:
                response = get_response(handler, request)
            finally:
                self._end_request(response)
            return response

        async def async_wrapper(handler: BaseHandler, request: HttpRequest) -> Any:
            response = None
            self._begin_request()
            try:
                response = await get_response_async(handler, request)
            finally:
                self._end_request(response)
            return response

        with mock.patch.multiple(
            BaseHandler, get_response=wrapper, get_response_async=async_wrapper
        ):
            yield

    def _begin_request(self) -> None:
        with self._lock.get():
            self.request_count += 1
            self._running_count += 1
            # Overlapping requests share a machine, whose data must not become older under them.
            if self._running_count == 1:
                self._outside = {cluster: cluster.rewinder.save() for cluster in self._clusters}
                self._switch_machine(self._initial)

    def _end_request(self, response: Any) -> None:
        with self._lock.get():
            self._running_count -= 1
            is_streaming = getattr(response, "streaming", False)
            if is_streaming:
                # The body is read later, and needs at least the data that the request has seen.
                self._forget_outside()
                for cluster in self._clusters:
                    cluster.rewinder.catch_up()
            elif not self._running_count:
                self._switch_machine(self._outside)
                self._forget_outside()

    def _forget_outside(self) -> None:
        while self._outside:
            _, state = self._outside.popitem()
            state.copy.close()

    def _switch_machine(self, states: States) -> None:
        for cluster, state in states.items():
            # The holder of the write lock must keep seeing the latest data.
            if cluster.leader.locks.manager.holder is None:
                cluster.rewinder.rewind(state)
            # `bounded()` must not know about the waits and commits of the other machines.
            sync_point = (self._began_at, self._initial[cluster].applied_index)
            _sync_point_by_path[str(cluster.path)] = sync_point
