"""Middleware that identifies the serving node and turns failed writes into 503 responses."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.http import HttpResponse, JsonResponse
from django.template.loader import render_to_string

from demo_site.api import Endpoint
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

NODE_HEADER = "X-Raft-Node"

ADVICE_BY_ERROR: dict[type[Exception], tuple[str, str]] = {
    ClusterUnavailable: (
        "Nothing was written",
        "You can still browse the site. Try again in a moment, or use another node.",
    ),
    CommitUncertain: (
        "Your change may have been saved",
        "Check whether the change was saved before you try again.",
    ),
    TransactionConflict: (
        "Nothing was written",
        "Your change repeatedly conflicted with changes made by other users. Please try again.",
    ),
}
"""The title of the error page and the advice for the visitor, by exception type.

The page also displays the exception's message, which explains the cause and how to fix it. For
example, the message reports whether the local raftnode or a majority of the nodes is unreachable.
"""


REDUNDANT_PHRASES = (
    "Nothing was written: ",
    "The write may or may not have been made: ",
    " Nothing was written. Retry the transaction.",
)
"""Phrases to remove from an exception's message because they duplicate the page title.

They must match the wording of raftdjango's exceptions exactly.
"""


class ClusterMiddleware:
    """Adds the node's id to each response and turns replication errors into 503 responses.

    Place this class near the top of `MIDDLEWARE` so that the header is also added to responses
    that other middleware returns.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        response = self.get_response(request)
        response.headers[NODE_HEADER] = get_settings().node_id
        return response

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Return a 503 response if the view raised one of the errors in `ADVICE_BY_ERROR`."""
        return unavailable_response(request, error)


def unavailable_response(request: HttpRequest, error: BaseException | None) -> HttpResponse | None:
    """Return a 503 response that explains an error in `ADVICE_BY_ERROR`, or None otherwise."""
    for error_class, (title, advice) in ADVICE_BY_ERROR.items():
        if not isinstance(error, error_class):
            continue
        headers = {"Retry-After": "1"}
        if _is_api_request(request):
            body = {"error": error_class.__name__, "detail": str(error)}
            return JsonResponse(body, status=503, headers=headers)
        context = {"title": title, "advice": advice, "reason": _reason(error)}
        # Don't pass the request to the template, because loading `request.user` requires a
        # database query that could also fail.
        page = render_to_string("booking/unavailable.html", context)
        return HttpResponse(page, status=503, headers=headers)
    return None


def _is_api_request(request: HttpRequest) -> bool:
    if request.resolver_match is None:
        return False
    view_class = getattr(request.resolver_match.func, "view_class", object)
    return issubclass(view_class, Endpoint)


def _reason(error: BaseException) -> str:
    """Return the error's message without the phrases that duplicate the page title."""
    text = str(error)
    for phrase in REDUNDANT_PHRASES:
        text = text.replace(phrase, "", 1)
    return text[:1].upper() + text[1:]
