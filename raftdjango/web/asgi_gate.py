"""Make Django's ASGI handler wait at the gate before it runs any middleware or view.

The gate is inside the handler instead of around the project's application. At that point, Django
has received the whole body, and cancels the request if its visitor leaves. WebSockets and other
frameworks that share the application are not affected.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from django.core.handlers.asgi import ASGIHandler

from raftdjango.admission.entering import record_threads, respond_when_admitted
from raftdjango.admission.gate import RequestGate

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

SLOT_COUNT = 2
"""A request alternates between its thread and the event loop, so a single slot would leave gaps."""


def install_gate() -> None:
    """Route all of Django's HTTP requests in this process through one gate."""
    gate = RequestGate(SLOT_COUNT)
    get_response = ASGIHandler.get_response_async

    async def get_response_async(self: ASGIHandler, request: HttpRequest) -> HttpResponseBase:
        return await respond_when_admitted(gate, request, partial(get_response, self))

    ASGIHandler.get_response_async = get_response_async  # type: ignore[method-assign,assignment]
    record_threads()
