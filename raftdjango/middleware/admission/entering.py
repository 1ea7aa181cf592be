"""Makes a thread or a coroutine wait until the gate admits its request."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from asgiref.sync import iscoroutinefunction
from django.conf import settings
from django.core.signals import request_started

from raftdjango.backends.node_client.waits import NO_OBSERVER, current_observer
from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.backends.sqlite3.write_lock import ACQUIRE_TIMEOUT_S
from raftdjango.conf import replicated_aliases
from raftdjango.consistency.cluster_page import is_cluster_page_path
from raftdjango.consistency.health_checks import is_health_check
from raftdjango.middleware.admission.estimate import BURST_S
from raftdjango.middleware.admission.gate import REQUESTS_MAX, WRITE_LANE_SHARE, Overloaded, Ticket
from raftdjango.middleware.admission.lanes import Kind, Lane
from raftdjango.middleware.admission.rejections import rejection_response, report_rejection

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

    from raftdjango.middleware.admission.gate import RequestGate

THREAD_KEY = "raftdjango.thread"
HANDOVER_ITERATIONS = 4
"""Number of iterations in which the event loop passes a request's next step to its thread."""

ITERATIONS_PER_WRITE = 12
PACED_BACKLOG_MIN = 3
"""Number of unfinished writes in the lane from which new writes are paced."""
WAIT_S_MAX = 12.0
"""Time after which a write is rejected, unless it came in a burst, such as after a cutover."""


@contextmanager
def admit(gate: RequestGate, method: str, path: str, body_bytes: int) -> Iterator[None]:
    """Run the block when the gate admits the request, or raise `Overloaded`."""
    if _is_exempt(method, path):
        yield
        return
    woken = threading.Event()
    ticket = Ticket(
        gate=gate,
        kind=kind_of(method, path),
        path=path,
        body_bytes=body_bytes,
        thread=threading.current_thread(),
        wake=woken.set,
    )
    with _entered(ticket):
        while (delay_s := gate.poll(ticket)) is not None:
            woken.wait(delay_s)
            woken.clear()
        with gate.measuring(ticket):
            yield


async def respond_when_admitted(
    gate: RequestGate,
    request: HttpRequest,
    get_response: Callable[[HttpRequest], Awaitable[HttpResponseBase]],
) -> HttpResponseBase:
    """Return the response to an ASGI request, or a rejection.

    If the visitor leaves in the meantime, Django cancels this coroutine. An unsafe request keeps
    its place in the queue, because the sender of a webhook may not wait for the response.
    """
    method = request.method or ""
    if _is_exempt(method, request.path_info):
        return await get_response(request)
    woken = asyncio.Event()
    ticket = Ticket(
        gate=gate,
        kind=kind_of(method, request.path_info),
        path=request.path_info,
        body_bytes=_buffered_bytes(request),
        thread=getattr(request, "scope", {}).pop(THREAD_KEY, threading.current_thread()),
        wake=partial(asyncio.get_running_loop().call_soon_threadsafe, woken.set),
    )
    try:
        with _entered(ticket):
            while (delay_s := gate.poll(ticket)) is not None:
                with _ignoring_cancellation() if method not in SAFE_METHODS else nullcontext():
                    await _sleep(woken, delay_s)
            with gate.measuring(ticket):
                return await get_response(request)
    except Overloaded:
        return rejection_response(request)


class EarlyAdmission:
    """Rejects or delays an ASGI request before Django has spent any time on it."""

    def __init__(self, gate: RequestGate) -> None:
        self._gate = gate
        self._turnstiles: WeakKeyDictionary[Lane, Turnstile] = WeakKeyDictionary()

    async def admits(self, method: str, path: str) -> bool:
        """Return whether to pass a request to the application."""
        if _is_exempt(method, path) or await self._passes(kind_of(method, path), path):
            return True
        report_rejection(self._gate.awaited_alias)
        return False

    async def _passes(self, kind: Kind, path: str) -> bool:
        is_overloaded = partial(self._gate.rejects_page, kind, path)
        if is_overloaded():
            return False
        if kind is not Kind.WRITE:
            return True
        lane = self._gate.lane_for(kind, path)
        if lane not in self._turnstiles:
            self._turnstiles[lane] = Turnstile(queue_timeout_s())
        return await self._turnstiles[lane].admits(lane.backlog_size, is_overloaded)


async def _sleep(woken: asyncio.Event, delay_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(delay_s):
            await woken.wait()
    if not woken.is_set():
        # A view whose thread is only waiting for a busy event loop must not appear to be asleep.
        for _ in range(HANDOVER_ITERATIONS):
            await asyncio.sleep(0)
    woken.clear()


@contextmanager
def _ignoring_cancellation() -> Iterator[None]:
    try:
        yield
    except asyncio.CancelledError:
        if task := asyncio.current_task():
            task.uncancel()  # Otherwise, the next timeout would be reported as a cancellation.


@contextmanager
def _entered(ticket: Ticket) -> Iterator[None]:
    gate = ticket.gate
    try:
        gate.enter(ticket)
        try:
            current_observer.set(ticket)
            yield
        finally:
            current_observer.set(NO_OBSERVER)
            gate.leave(ticket)
    except Overloaded:
        report_rejection(gate.awaited_alias)
        raise


def _is_exempt(method: str, path: str) -> bool:
    """Return whether a request is a health check, or is part of an admitted request."""
    return is_health_check(method, path) or _running_ticket() is not None


def _running_ticket() -> Ticket | None:
    # A background task inherits the ticket of a request that may have ended long ago.
    ticket = current_observer.get()
    return ticket if isinstance(ticket, Ticket) and ticket.gate.is_running(ticket) else None


def before_view(view: Callable[..., Any]) -> None:
    """Tell the gate which view will handle the current ASGI request."""
    if iscoroutinefunction(view) and (ticket := _running_ticket()):
        ticket.gate.on_async_view(ticket)


def queue_timeout_s() -> float:
    """Return how long a request may be queued, which is as long as it could wait for a lock."""
    options: list[Any] = [
        settings.DATABASES[alias].get("OPTIONS") for alias in replicated_aliases()
    ]
    timeouts = [values.get("timeout") or 0 for values in options if values]
    return min(max([ACQUIRE_TIMEOUT_S, *timeouts]), threading.TIMEOUT_MAX)


def _buffered_bytes(request: HttpRequest) -> int:
    """Return how much memory the body of an ASGI request may use. A larger body is in a file."""
    limit = settings.FILE_UPLOAD_MAX_MEMORY_SIZE
    length = request.META.get("CONTENT_LENGTH", "")
    if length.isdecimal():
        return int(length) if int(length) <= limit else 0
    return limit if "HTTP_TRANSFER_ENCODING" in request.META else 0


def record_threads() -> None:
    """Record in each ASGI request's scope which thread will run its synchronous code."""
    request_started.connect(_record_thread)


def _record_thread(scope: dict[str, Any] | None = None, **kwargs: Any) -> None:
    if scope is not None:
        scope[THREAD_KEY] = threading.current_thread()


def kind_of(method: str, path: str) -> Kind:
    """Return the kind of lane in which a request waits.

    Any visitor can choose a path, and a catch-all route accepts all of them. The text of a path is
    therefore never enough for a privilege: the request must also reach raftdjango's own code.
    """
    if is_cluster_page_path(path):
        return Kind.OPERATOR
    return Kind.READ if method in SAFE_METHODS else Kind.WRITE


class Turnstile:
    """Lets writes pass one at a time, in the order of their arrival.

    Starting a request's thread blocks the event loop, and a running request needs dozens of the
    loop's iterations. If every iteration started threads, a server that is short of CPU time would
    finish almost nothing. The pace is therefore measured in iterations. An idle loop, as during a
    stall, needs only microseconds for them.
    """

    def __init__(self, burst_timeout_s: float) -> None:
        self._burst_timeout_s = burst_timeout_s
        self._turn = asyncio.Lock()
        self._waiter_count = 0
        self._busy_since = 0.0

    async def admits(self, backlog: int, is_overloaded: Callable[[], bool]) -> bool:
        """Wait for a write's turn, and return whether it may continue."""
        arrived_at = time.monotonic()
        if not self._waiter_count:
            if backlog < PACED_BACKLOG_MIN:
                return True
            self._busy_since = arrived_at
        if self._waiter_count >= WRITE_LANE_SHARE * REQUESTS_MAX:
            return False
        is_in_burst = arrived_at - self._busy_since < BURST_S
        timeout_s = self._burst_timeout_s if is_in_burst else WAIT_S_MAX
        self._waiter_count += 1
        try:
            async with self._turn:
                if time.monotonic() - arrived_at > timeout_s or is_overloaded():
                    return False
                for _ in range(ITERATIONS_PER_WRITE):
                    await asyncio.sleep(0)
                return True
        finally:
            self._waiter_count -= 1
