"""Answers a request that the cluster could not save with 503 or 504, instead of 500."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, ClassVar

from django.contrib.sessions.backends.base import UpdateError
from django.http import HttpResponse, JsonResponse
from django.template import TemplateDoesNotExist, loader
from django.utils.translation import gettext

from raftdjango.client.own_writes import Record, recording
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    LockLost,
    LockNotAcquired,
    ReplicationError,
    TransactionConflict,
)
from raftdjango.middleware.base import Middleware

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

logger = logging.getLogger("raftdjango.requests")

RECORD_ATTRIBUTE = "_raftdjango_written"
TRANSIENT_ERRORS = (ClusterUnavailable, TransactionConflict, LockLost, LockNotAcquired)
"""The errors after which the transaction has written nothing, and a later attempt may succeed."""


class ClusterErrorMiddleware(Middleware):
    """Tells the client whether to send a request again, if its view could not write.

    A transient error becomes 503, and `CommitUncertain` becomes 504. The response has
    `Retry-After` only if the request has certainly saved nothing.
    """

    retry_after_s: ClassVar[int] = 5

    def __call__(self, request: HttpRequest) -> Any:
        """Get the response, and record meanwhile what the request writes."""
        if self._async:
            return self._call_async(request)
        with recording() as written:
            setattr(request, RECORD_ATTRIBUTE, written)
            return self.get_response(request)

    async def _call_async(self, request: HttpRequest) -> HttpResponseBase:
        with recording() as written:
            setattr(request, RECORD_ATTRIBUTE, written)
            response: HttpResponseBase = await self.get_response(request)
        return response

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Return the response for a transient error or an uncertain commit, and otherwise None."""
        if isinstance(error, UpdateError):  # `session.save()` raises it for any database error.
            error = replication_error_behind(error) or error
        if isinstance(error, CommitUncertain):
            logger.error("%r is answered 504: %s Its token: %s", request.path, error, error.token)
            return self.uncertain(request, error)
        if isinstance(error, TRANSIENT_ERRORS):
            logger.error("%r is answered 503: %s", request.path, error)
            return self.unavailable(request, error)
        return None

    def unavailable(self, request: HttpRequest, error: ReplicationError) -> HttpResponse:
        """Return the 503 response."""
        written: Record = getattr(request, RECORD_ATTRIBUTE)
        if written.may_have_written:
            detail = gettext("Only a part of this was saved. Check which before you send it again.")
            return _response(request, 503, {"code": "partly_saved", "detail": detail})
        detail = gettext("Nothing was saved. Please try again in a moment.")
        response = _response(request, 503, {"code": "unavailable", "detail": detail})
        response.headers["Retry-After"] = str(self.retry_after_s)
        return response

    def uncertain(self, request: HttpRequest, error: CommitUncertain) -> HttpResponse:
        """Return the 504 response."""
        detail = gettext(
            "It is not known yet whether this was saved. Check before you send it again."
        )
        return _response(request, 504, {"code": "uncertain", "detail": detail})


def replication_error_behind(error: BaseException | None) -> ReplicationError | None:
    """Return the replication error that Django was handling when it raised `error`, if any."""
    while error is not None and not isinstance(error, ReplicationError):
        error = error.__context__
    return error


def _response(request: HttpRequest, status: int, content: dict[str, str]) -> HttpResponse:
    """Answer in JSON if the client prefers that, or else with the project's template or as text."""
    options: dict[str, Any] = {"status": status, "headers": {"Cache-Control": "no-store"}}
    if request.get_preferred_type(["text/html", "application/json"]) == "application/json":
        return JsonResponse(content, **options)
    try:
        template = loader.get_template(f"{status}.html")
    except TemplateDoesNotExist:
        return HttpResponse(content["detail"], content_type="text/plain; charset=utf-8", **options)
    # As for Django's 500.html, the template gets no request: context processors might write.
    return HttpResponse(template.render(content), **options)
