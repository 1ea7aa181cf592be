"""Middleware that keeps the public pages up in an outage, and explains why others fail."""

from __future__ import annotations

import logging
import re
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from django.conf import settings
from django.http import HttpResponse, JsonResponse
from django.template.loader import render_to_string

from demo_site.api import Endpoint
from demo_site.booking.machines import bar_context, is_this_machine_down
from raftdjango.conf import get_settings
from raftdjango.consistency import local
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

logger = logging.getLogger("demo_site.booking")

NODE_HEADER = "X-Raft-Node"

PUBLIC_PATHS = re.compile(r"/|/cities/(\d+/)?|/events/\d+/|/kv/")
VIEWS_WITHOUT_PROOF = {"machines", "favicon", "raftdjango_cluster_changelist"}
"""The URL names of the views that work for every visitor on a machine that is down."""

NOT_SAVED = "Nothing was saved"
ADVICE_BY_ERROR: dict[type[Exception], tuple[str, str]] = {
    ClusterUnavailable: (
        NOT_SAVED,
        "This machine cannot reach a majority of the machines, so it cannot save changes.",
    ),
    CommitUncertain: (
        "Your change may have been saved",
        "Check whether the change was saved before you try again.",
    ),
    TransactionConflict: (
        NOT_SAVED,
        "Your change repeatedly conflicted with changes made by other users. Please try again.",
    ),
}
"""The title of the error page and the advice for the visitor, by exception type.

The exception's own message is meant for the operator, so it is logged rather than displayed.
"""
NOT_SHOWN = "This page is unavailable"
NOT_SHOWN_ADVICE = (
    "This machine cannot confirm that its data is current, or whether you are logged in. Your "
    "session is safe. To browse the events in the meantime, use a private window."
)
MACHINE_DOWN_ADVICE = "This machine is down, so it cannot save changes."
RETRY_HEADERS = {"Retry-After": "1"}


def public_pages(
    get_response: Callable[[HttpRequest], HttpResponseBase],
) -> Callable[[HttpRequest], HttpResponseBase]:
    """Serve the public pages to anonymous visitors from the local data, which needs no majority.

    See "Keep public pages up" in docs/guides/writing-code.md.
    """

    def middleware(request: HttpRequest) -> HttpResponseBase:
        if (
            request.method in ("GET", "HEAD")
            and PUBLIC_PATHS.fullmatch(request.path_info)
            and settings.SESSION_COOKIE_NAME not in request.COOKIES
            and "Authorization" not in request.headers
        ):
            with local():
                return get_response(request)
        return get_response(request)

    return middleware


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

    def process_view(self, request: HttpRequest, *args: object) -> HttpResponse | None:
        """Reject a form or a logged-in visitor immediately if this machine's raftnode has exited.

        The request would wait for `COMMIT_TIMEOUT_S`, because a real site restarts its raftnode
        automatically. The demo does not, so it sends the visitor to another machine instead.
        """
        assert request.resolver_match is not None
        if request.resolver_match.url_name in VIEWS_WITHOUT_PROOF or _is_api_request(request):
            return None
        if request.method == "POST" and is_this_machine_down():
            return _error_page(request, NOT_SAVED, MACHINE_DOWN_ADVICE)
        if settings.SESSION_COOKIE_NAME in request.COOKIES and is_this_machine_down():
            return _error_page(request, NOT_SHOWN, NOT_SHOWN_ADVICE)
        return None

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Return a 503 response if the view raised one of the errors in `ADVICE_BY_ERROR`."""
        for error_class, (title, advice) in ADVICE_BY_ERROR.items():
            if not isinstance(error, error_class):
                continue
            if _is_api_request(request):
                body = {"error": error_class.__name__, "detail": str(error)}
                return JsonResponse(body, status=503, headers=RETRY_HEADERS)
            logger.warning("The request for %r failed. %s", request.path, error)
            if error_class is ClusterUnavailable and request.method != "POST":
                return _error_page(request, NOT_SHOWN, NOT_SHOWN_ADVICE)
            return _error_page(request, title, advice)
        return None


def _error_page(request: HttpRequest, title: str, advice: str) -> HttpResponse:
    context = {
        "title": title,
        "advice": advice,
        "may_reload": request.method == "GET",
        **bar_context(_page_to_retry(request)),
    }
    # Don't pass the request to the template, because loading `request.user` requires a database
    # query that could also fail.
    page = render_to_string("booking/unavailable.html", context)
    return HttpResponse(page, status=503, headers=RETRY_HEADERS)


def _page_to_retry(request: HttpRequest) -> str:
    """Return the path of the requested page or, for a submitted form, of the form's page."""
    if request.method != "POST":
        return request.get_full_path()
    with suppress(ValueError):
        return urlsplit(request.headers.get("Referer", "/")).path
    return "/"


def _is_api_request(request: HttpRequest) -> bool:
    if request.resolver_match is None:
        return False
    view_class = getattr(request.resolver_match.func, "view_class", object)
    return issubclass(view_class, Endpoint)
