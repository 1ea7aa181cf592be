"""Lets each request of a test run on a lagging machine, to implement `faults.lag()`.

There is only one file for each database, so the machines take turns in it. A request begins with
the state that the file had when the lag began. Afterward, the file returns to the state that the
test's own code has last seen. Nothing here decides what a read may see: the production code waits
or writes as usual, and `InProcessClient` then lets the file catch up.
"""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, Any
from unittest import mock

from django.core.handlers.base import BaseHandler

from raftdjango.backends.sqlite3.consistent_reads import _sync_point_by_path
from raftdjango.transaction import positions
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from django.http import HttpRequest

    from raftdjango.testing.cluster import InProcessCluster
    from raftdjango.testing.rewinding import SavedState

    States = dict[InProcessCluster, SavedState]


class LaggingMachines:
    """The machines of the requests, and the machine of the code outside requests."""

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
