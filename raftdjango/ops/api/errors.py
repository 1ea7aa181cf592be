"""Convert exceptions into JSON error responses of the form `{code, detail, leader}`.

The project's `REST_FRAMEWORK` settings are ignored, because other nodes rely on this format.
"""

from __future__ import annotations

import logging
from typing import Any

from rest_framework import exceptions, status
from rest_framework.response import Response

from raftcore.errors import Malformed
from raftdjango.node.link.calls import Declined
from raftdjango.node.link.roster import PeerRejected
from raftdjango.node.link.signing import InvalidSignature

logger = logging.getLogger("raftdjango.api")


class RequestRejected(exceptions.APIException):
    """An API error with an arbitrary HTTP status and error code."""

    def __init__(self, status_code: int, code: str, detail: str) -> None:
        super().__init__(detail, code)
        self.status_code = status_code


class DatabaseClosed(RequestRejected):
    """The database is temporarily closed. `finding` is the corruption that closed it, or ""."""

    def __init__(self, detail: str, finding: str) -> None:
        super().__init__(status.HTTP_503_SERVICE_UNAVAILABLE, "healing", detail)
        self.finding = finding


def unknown_group(group: str, available_groups: list[str]) -> RequestRejected:
    """Return the error to raise for a group that does not exist on this node."""
    names = ", ".join(sorted(available_groups)) or "none"
    return RequestRejected(
        status.HTTP_404_NOT_FOUND,
        "unknown_group",
        f"Group {group!r} does not exist on this node. Available groups: {names}.",
    )


_CONFLICT_CODES = {"stale_boot", "replayed", "wrong_receiver"}
"""The `InvalidSignature` codes that are reported with status 409 instead of 401."""


def _describe(error: Exception) -> tuple[int, str, str]:
    """Return the HTTP status, the error code and the message for an exception."""
    match error:
        case InvalidSignature(code=code, detail=detail):
            if code in _CONFLICT_CODES:
                return status.HTTP_409_CONFLICT, code, detail
            return status.HTTP_401_UNAUTHORIZED, code, detail
        case PeerRejected(code=code, detail=detail):
            return status.HTTP_403_FORBIDDEN, code, detail
        case Declined(code=code):
            return status.HTTP_409_CONFLICT, code, str(error)
        case Malformed():
            return (
                status.HTTP_400_BAD_REQUEST,
                "malformed",
                f"The request body is not a valid batch: {error}",
            )
        case exceptions.APIException():
            return error.status_code, str(error.get_codes()), str(error.detail)
    logger.error("An unexpected error occurred while handling a request.", exc_info=error)
    return (
        status.HTTP_500_INTERNAL_SERVER_ERROR,
        "error",
        "An internal error occurred on the node. See the node's log for details.",
    )


def error_body(code: str, detail: str, leader: str | None = None) -> dict[str, Any]:
    """Return the body of an error response."""
    return {"code": code, "detail": detail, "leader": leader}


def error_response(error: Exception, *, challenge: str | None = None) -> Response:
    """Return the response for a request that failed with `error`."""
    status_code, code, detail = _describe(error)
    headers = {}
    if challenge and status_code == status.HTTP_401_UNAUTHORIZED:
        headers["WWW-Authenticate"] = challenge
    if isinstance(error, exceptions.Throttled):
        headers["Retry-After"] = str(error.wait)  # type: ignore[attr-defined]
    body = error_body(code, detail)
    if isinstance(error, DatabaseClosed):
        body["finding"] = error.finding
    return Response(
        body,
        status=status_code,
        headers=headers,
        content_type="application/json",
    )
