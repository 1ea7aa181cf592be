"""Make Django's ASGI handler wait at the gate before it runs any middleware or view.

The gate is inside the handler instead of around the project's application. At that point, Django
has received the whole body, and cancels the request if its visitor leaves. WebSockets and other
frameworks that share the application are not affected.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from asgiref.compatibility import guarantee_single_callable
from django.core.handlers.base import BaseHandler

from raftdjango.admission.entering import (
    before_view,
    is_rejected_early,
    queue_timeout_s,
    record_threads,
    respond_when_admitted,
)
from raftdjango.admission.gate import RequestGate
from raftdjango.admission.rejections import rejection, report_rejection
from raftdjango.backends.sqlite3.modes import SAFE_METHODS

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

SLOT_COUNT = 2
"""A request alternates between its thread and the event loop, so a single slot would leave gaps."""
ITERATIONS_PER_WRITE = 12
"""Number of iterations of the event loop between two writes that enter Django in a rush.

Starting a request's thread blocks the loop, and a running request needs dozens of iterations. If
every iteration started threads, a server that is short of CPU time would finish almost nothing. An
idle loop needs only microseconds for these iterations.
"""
PACED_WRITES_MIN = 3
"""Number of unfinished writes from which that pace applies."""
TURN_WAIT_S_MAX = 12.0
"""Time after which a write is rejected instead. In a stall, the loop is idle and quick."""


class GatedApplication:
    """Wraps an ASGI application, and routes all of Django's HTTP requests through one gate."""

    def __init__(self, application: Callable[..., Any]) -> None:
        self._application = guarantee_single_callable(application)  # type: ignore[no-untyped-call]
        # The supervisor never uses the gate, so each worker inherits an empty copy.
        self._gate = RequestGate(SLOT_COUNT, queue_timeout_s())
        self._turn = asyncio.Lock()
        _patch_handler(self._gate)

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        """Call the application, unless the request is for a page that is known to be overloaded.

        Django would start a thread for the request, which costs far more than the rejection.
        """
        if scope["type"] == "http" and await self._is_rejected(scope["method"], scope["path"]):
            await _reject(scope, receive, send)
        else:
            await self._application(scope, receive, send)

    async def _is_rejected(self, method: str, path: str) -> bool:
        if is_rejected_early(self._gate, method, path):
            return True
        if method in SAFE_METHODS or self._gate.write_count < PACED_WRITES_MIN:
            return False
        arrived_at = time.monotonic()
        async with self._turn:
            if time.monotonic() - arrived_at > TURN_WAIT_S_MAX:
                report_rejection(self._gate.awaited_alias)
                return True
            if is_rejected_early(self._gate, method, path):
                return True
            for _ in range(ITERATIONS_PER_WRITE):
                await asyncio.sleep(0)
        return False


async def _reject(scope: dict[str, Any], receive: Any, send: Any) -> None:
    # If a connection is closed with unread data, the proxy gets a reset instead of the response.
    while (await receive()).get("more_body"):
        pass
    headers, body = rejection(dict(scope["headers"]).get(b"accept", b"").decode("latin-1"))
    encoded = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
    await send({"type": "http.response.start", "status": 503, "headers": encoded})
    await send({"type": "http.response.body", "body": body})


def _patch_handler(gate: RequestGate) -> None:
    # Monitoring agents patch the base class too. A patch of `ASGIHandler` would hide later ones.
    handler: Any = BaseHandler
    get_response = BaseHandler.get_response_async
    make_view_atomic = BaseHandler.make_view_atomic

    @wraps(get_response)
    async def wait_at_gate(self: BaseHandler, request: HttpRequest) -> HttpResponseBase:
        return await respond_when_admitted(gate, request, partial(get_response, self))

    @wraps(make_view_atomic)
    def report_view(self: BaseHandler, view: Any) -> Any:
        before_view(view)
        return make_view_atomic(self, view)

    handler.get_response_async = wait_at_gate
    handler.make_view_atomic = report_view
    record_threads()
