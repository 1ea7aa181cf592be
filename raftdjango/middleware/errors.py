"""Middleware that responds with 503 or 504 instead of 500 when the cluster is unavailable."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar

from django.contrib.sessions.backends.base import UpdateError
from django.http import HttpResponse, JsonResponse
from django.template import TemplateDoesNotExist, loader
from django.utils.translation import gettext

from raftdjango.backends.node_client.own_writes import WriteTracker, recording
from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    LockLost,
    LockNotAcquired,
    ReplicationError,
    TransactionConflict,
)
from raftdjango.middleware.base import Middleware
from raftdjango.middleware.maintenance_page import MAINTENANCE_PAGE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

logger = logging.getLogger("raftdjango.requests")

WRITE_RECORD_ATTRIBUTE = "_raftdjango_written"
MIDDLEWARE_ATTRIBUTE = "_raftdjango_error_middleware"
TRANSIENT_ERRORS = (ClusterUnavailable, TransactionConflict, LockLost, LockNotAcquired)
"""Errors after which a retry may succeed. The failed transaction has not written anything."""


class ClusterErrorMiddleware(Middleware):
    """Converts a view's replication errors into responses that indicate whether a retry is safe.

    Transient errors result in a 503 response, and `CommitUncertain` results in a 504 response.

    A side effect such as a payment cannot be observed, so any view that is meant to change
    something may have had one. A response therefore invites a retry only if the view has not
    started, or if the request has a safe method and has only read.
    """

    retry_after_s: ClassVar[int] = 5
    """The value of the `Retry-After` header, in seconds."""

    def __call__(self, request: HttpRequest) -> Any:
        """Process the request while recording its writes."""
        setattr(request, MIDDLEWARE_ATTRIBUTE, self)
        if self._async:
            return self._call_async(request)
        with recording_request(request):
            return self.get_response(request)

    async def _call_async(self, request: HttpRequest) -> HttpResponseBase:
        with recording_request(request):
            response: HttpResponseBase = await self.get_response(request)
        return response

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Return a response for a transient error or an uncertain commit, and None otherwise."""
        # `session.save()` converts database errors into `UpdateError`.
        if isinstance(error, UpdateError):
            error = underlying_replication_error(error) or error
        if isinstance(error, CommitUncertain):
            logger.error(
                "The request for %r failed with status 504: %s The commit token is %s",
                request.path,
                error,
                error.token,
            )
            return self.uncertain(request, error)
        if isinstance(error, TRANSIENT_ERRORS):
            logger.error("The request for %r failed with status 503: %s", request.path, error)
            return self.unavailable(request, error)
        return None

    def unavailable(self, request: HttpRequest, error: ReplicationError) -> HttpResponse:
        """Return the 503 response for a transient error. Override this method to customize it."""
        writes: WriteTracker = getattr(request, WRITE_RECORD_ATTRIBUTE)
        if writes.may_have_written:
            detail = partly_saved_detail()
            return _error_response(request, 503, {"code": "partly_saved", "detail": detail})
        has_only_read = (
            request.method in SAFE_METHODS
            and not writes.may_have_side_effects
            and not isinstance(error, TransactionConflict)
        )
        if request.resolver_match is not None and not has_only_read:
            detail = interrupted_detail()
            return _error_response(request, 503, {"code": "interrupted", "detail": detail})
        detail = gettext("Nothing was saved. Please try again in a moment.")
        page = MAINTENANCE_PAGE if request.method in SAFE_METHODS else ""
        response = _error_response(request, 503, {"code": "unavailable", "detail": detail}, page)
        response.headers["Retry-After"] = str(self.retry_after_s)
        return response

    def uncertain(self, request: HttpRequest, error: CommitUncertain) -> HttpResponse:
        """Return the 504 response for an uncertain commit. Override this method to customize it."""
        detail = gettext(
            "Your changes may or may not have been saved. Check whether they were saved before "
            "trying again."
        )
        return _error_response(request, 504, {"code": "uncertain", "detail": detail})


@contextmanager
def recording_request(request: HttpRequest) -> Iterator[None]:
    """Record the request's writes, unless an enclosing block already does."""
    if hasattr(request, WRITE_RECORD_ATTRIBUTE):
        yield
        return
    with recording() as writes:
        setattr(request, WRITE_RECORD_ATTRIBUTE, writes)
        yield


def outage_response(request: HttpRequest, error: ClusterUnavailable) -> HttpResponse:
    """Return the 503 response for an error that `process_exception()` has not seen."""
    default = ClusterErrorMiddleware(lambda request: None)
    middleware = getattr(request, MIDDLEWARE_ATTRIBUTE, default)
    with recording_request(request):  # A decorator can convert exceptions outside any handler.
        return middleware.unavailable(request, error)


def partly_saved_detail() -> str:
    """Return the message for a failed request that has committed a write."""
    return gettext(
        "Only some of your changes were saved. Check what was saved before trying again."
    )


def interrupted_detail() -> str:
    """Return the message for a failed request that may have had a side effect."""
    return gettext(
        "Nothing was saved, because this site could not complete your request. If the request "
        "included a step such as a payment or an email, check whether that step was carried out "
        "before you try again."
    )


def underlying_replication_error(error: BaseException | None) -> ReplicationError | None:
    """Return the first `ReplicationError` in the `__context__` chain of `error`, if any."""
    while error is not None and not isinstance(error, ReplicationError):
        error = error.__context__
    return error


def _error_response(
    request: HttpRequest, status: int, content: dict[str, str], default_page: str = ""
) -> HttpResponse:
    """Build an error response in the format that the client prefers.

    Unless the client prefers JSON, render the project's template for the status code. If there is
    no such template, or if it needs the database, fall back to `default_page` or to plain text.
    """
    options: dict[str, Any] = {"status": status, "headers": {"Cache-Control": "no-store"}}
    if request.get_preferred_type(["text/html", "application/json"]) == "application/json":
        return JsonResponse(content, **options)
    try:
        # Render without the request, as Django does for 500.html, because context processors might
        # write to the database.
        page = loader.get_template(f"{status}.html").render(content)
    except (TemplateDoesNotExist, ClusterUnavailable):
        page = default_page
    if page:
        return HttpResponse(page, **options)
    return HttpResponse(content["detail"], content_type="text/plain; charset=utf-8", **options)
