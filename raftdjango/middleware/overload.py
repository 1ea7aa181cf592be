"""Middleware that gives any web server the overload protection of raftdjango's own servers."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar

from raftdjango.middleware.admission.entering import (
    admit,
    before_view,
    queue_timeout_s,
    record_threads,
    respond_when_admitted,
)
from raftdjango.middleware.admission.gate import REQUESTS_MAX, Overloaded, RequestGate
from raftdjango.middleware.admission.rejections import rejection_response
from raftdjango.middleware.base import Middleware
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest

SLOT_COUNT = 2
CHUNK_BYTES = 64 * 1024


class OverloadMiddleware(Middleware):
    """Queues requests in front of their views, and rejects those that would wait too long.

    List this middleware directly after `HealthCheckMiddleware`.
    """

    requests_max: ClassVar[int] = REQUESTS_MAX
    """The number of requests that a process of the server can hold, such as its thread count."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        super().__init__(get_response)
        self._gate = PerProcess(
            lambda: RequestGate(SLOT_COUNT, queue_timeout_s(), self.requests_max)
        )
        if self._async:
            record_threads()
            self.process_view = _process_view

    def __call__(self, request: HttpRequest) -> Any:
        """Process the request when its turn has come, or respond with status 503."""
        gate = self._gate.get()
        if self._async:
            return respond_when_admitted(gate, request, self.get_response)
        try:
            with admit(gate, request.method or "", request.path_info, body_bytes=0):
                return self.get_response(request)
        except Overloaded:
            _discard_body(request)
            return rejection_response(request)


async def _process_view(request: HttpRequest, view: Callable[..., Any], *args: Any) -> None:
    before_view(view)


def _discard_body(request: HttpRequest) -> None:
    # If a connection is closed with unread data, the client gets a reset instead of the response.
    with suppress(OSError):
        while request.read(CHUNK_BYTES):
            pass
