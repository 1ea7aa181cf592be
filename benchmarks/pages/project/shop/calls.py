"""Reports in a response header how often the request has called the raftnode."""

import threading
from collections.abc import Callable
from typing import Any

from django.http import HttpRequest, HttpResponse

from raftdjango.backends.node_client.stream import Stream

View = Callable[[HttpRequest], HttpResponse]


class _Calls(threading.local):
    count = 0


def count_calls(get_response: View) -> View:
    """Return the middleware. It works only under WSGI, where a request stays in one thread."""
    calls = _Calls()
    round_trip = Stream.round_trip

    def counted_round_trip(*arguments: Any) -> Any:
        calls.count += 1
        return round_trip(*arguments)

    def middleware(request: HttpRequest) -> HttpResponse:
        calls.count = 0
        response = get_response(request)
        response["Raftnode-Calls"] = calls.count
        return response

    Stream.round_trip = counted_round_trip
    return middleware
