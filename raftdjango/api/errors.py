"""Turns exceptions into error responses, which are always JSON: `{code, detail, leader}`.

The project's `REST_FRAMEWORK` settings do not apply, because nodes must understand each other.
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
    """An API error whose HTTP status and code are chosen where it is raised."""

    def __init__(self, status_code: int, code: str, detail: str) -> None:
        super().__init__(detail, code)
        self.status_code = status_code


def unknown_group(group: str, known: list[str]) -> RequestRejected:
    """Return the error for a group that this node does not have."""
    names = ", ".join(sorted(known)) or "none"
    return RequestRejected(
        status.HTTP_404_NOT_FOUND, "unknown_group", f"No group {group!r} here; groups: {names}."
    )


_CONFLICTS = {"stale_boot", "replayed", "wrong_receiver"}


def _describe(error: Exception) -> tuple[int, str, str]:
    """Return the HTTP status, the code and the message for an error."""
    match error:
        case InvalidSignature(code=code, detail=detail):
            conflict = code in _CONFLICTS
            found = status.HTTP_409_CONFLICT if conflict else status.HTTP_401_UNAUTHORIZED
            return int(found), code, detail
        case PeerRejected(code=code, detail=detail):
            return status.HTTP_403_FORBIDDEN, code, detail
        case Declined(code=code):
            return status.HTTP_409_CONFLICT, code, str(error)
        case Malformed():
            return status.HTTP_400_BAD_REQUEST, "malformed", f"This is no batch: {error}"
        case exceptions.APIException():
            return error.status_code, str(error.get_codes()), str(error.detail)
    logger.error("A request failed.", exc_info=error)
    return (
        status.HTTP_500_INTERNAL_SERVER_ERROR,
        "error",
        "The request failed on this node. Its log says why.",
    )


def error_body(code: str, detail: str, leader: str | None = None) -> dict[str, Any]:
    """Return the body of an error response."""
    return {"code": code, "detail": detail, "leader": leader}


def error_response(error: Exception, *, challenge: str | None = None) -> Response:
    """Return the response to a request that failed with `error`."""
    status_code, code, detail = _describe(error)
    headers = {}
    if challenge and status_code == status.HTTP_401_UNAUTHORIZED:
        headers["WWW-Authenticate"] = challenge
    if isinstance(error, exceptions.Throttled):
        headers["Retry-After"] = str(error.wait)  # type: ignore[attr-defined]
    return Response(
        error_body(code, detail),
        status=status_code,
        headers=headers,
        content_type="application/json",
    )
