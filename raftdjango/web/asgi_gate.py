"""Make Django's ASGI handler wait at the gate before it runs any middleware or view.

The gate is inside the handler instead of around the project's application. At that point, Django
has received the whole body, and cancels a safe request if its visitor leaves. WebSockets and other
frameworks that share the application are not affected.
"""

from __future__ import annotations

from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from asgiref.compatibility import guarantee_single_callable
from django.conf import settings
from django.core.handlers.base import BaseHandler

from raftdjango.middleware.admission.entering import (
    EarlyAdmission,
    before_view,
    queue_timeout_s,
    record_threads,
    respond_when_admitted,
)
from raftdjango.middleware.admission.gate import RequestGate
from raftdjango.middleware.admission.rejections import rejection

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

SLOT_COUNT = 2
"""A request alternates between its thread and the event loop, so a single slot would leave gaps."""
ADMITTED_KEY = "raftdjango.admitted"
"""Marks a request that has passed the gate. It is in `state`, which all copies of a scope share."""


class GatedApplication:
    """Wraps an ASGI application, and routes all of Django's HTTP requests through one gate."""

    def __init__(self, application: Callable[..., Any]) -> None:
        self._application = guarantee_single_callable(application)  # type: ignore[no-untyped-call]
        # The supervisor never uses the gate, so each worker inherits an empty copy.
        gate = RequestGate(SLOT_COUNT, queue_timeout_s())
        self._early = EarlyAdmission(gate)
        _patch_handler(gate)

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        """Call the application, unless the request is for a page that is known to be overloaded.

        Django would start a thread for the request, which costs far more than the rejection.
        """
        if scope["type"] != "http" or await self._early.admits(scope["method"], _path_info(scope)):
            await self._application(scope, receive, send)
        else:
            await _reject(scope, receive, send)


def _path_info(scope: dict[str, Any]) -> str:
    """Return the path without its script prefix, as Django's request will."""
    path: str = scope["path"]
    return path.removeprefix(settings.FORCE_SCRIPT_NAME or scope.get("root_path") or "")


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

    async def start(self: BaseHandler, request: HttpRequest) -> HttpResponseBase:
        getattr(request, "scope", {}).get("state", {})[ADMITTED_KEY] = True
        return await get_response(self, request)

    @wraps(get_response)
    async def wait_at_gate(self: BaseHandler, request: HttpRequest) -> HttpResponseBase:
        return await respond_when_admitted(gate, request, partial(start, self))

    @wraps(make_view_atomic)
    def report_view(self: BaseHandler, view: Any) -> Any:
        before_view(view)
        return make_view_atomic(self, view)

    handler.get_response_async = wait_at_gate
    handler.make_view_atomic = report_view
    record_threads()
