"""Make Django's ASGI handler wait at the gate before it runs any middleware or view.

The gate is inside the handler instead of around the project's application. At that point, Django
has received the whole body, and cancels the request if its visitor leaves. WebSockets and other
frameworks that share the application are not affected.
"""

from __future__ import annotations

from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from django.core.handlers.base import BaseHandler

from raftdjango.admission.entering import (
    before_view,
    queue_timeout_s,
    record_threads,
    respond_when_admitted,
)
from raftdjango.admission.gate import RequestGate

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

SLOT_COUNT = 2
"""A request alternates between its thread and the event loop, so a single slot would leave gaps."""


def install_gate() -> None:
    """Route all of Django's HTTP requests in this process through one gate."""
    gate = RequestGate(SLOT_COUNT, queue_timeout_s())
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
