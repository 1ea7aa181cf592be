"""Changes to Django's request handling that a replicated site needs, without settings.

Importing this module puts it in place.
"""

from __future__ import annotations

import functools
import logging
from typing import TYPE_CHECKING, Any

from django.contrib.sessions.exceptions import SessionInterrupted
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.base import BaseHandler
from django.core.signals import request_finished
from django.db import connections
from django.dispatch import receiver
from django.http import HttpResponse

from raftdjango.conf import replicated_aliases
from raftdjango.exceptions import ReplicationError

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest

    ProcessResponse = Callable[[SessionMiddleware, HttpRequest, HttpResponse], HttpResponse]

logger = logging.getLogger("raftdjango.requests")

RETRY_AFTER_S = 5
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})


def saving_sessions(process_response: ProcessResponse) -> ProcessResponse:
    """`SessionMiddleware.process_response` that knows why a session was not saved.

    Django takes every database error there for a session that was deleted, and answers 400.
    """

    @functools.wraps(process_response)
    def answered(
        self: SessionMiddleware, request: HttpRequest, response: HttpResponse
    ) -> HttpResponse:
        try:
            return process_response(self, request, response)
        except (SessionInterrupted, ReplicationError) as error:
            reason = _reason(error)
            if reason is None:
                raise
        logger.error(
            "%s is answered 503, since saving its session failed: %s", request.path, reason
        )
        return HttpResponse(
            "This site cannot save anything at the moment. Please try again in a few seconds.",
            status=503,
            content_type="text/plain; charset=utf-8",
            headers={"Retry-After": str(RETRY_AFTER_S)},
        )

    return answered


def _reason(error: BaseException | None) -> ReplicationError | None:
    """What Django's error stands for; None where the session is really gone."""
    while error is not None and not isinstance(error, ReplicationError):
        error = error.__context__
    return error


SessionMiddleware.process_response = saving_sessions(SessionMiddleware.process_response)  # type: ignore[assignment,method-assign]


def reading_side_by_side(make_view_atomic: Callable[..., Any]) -> Callable[..., Any]:
    """`BaseHandler.make_view_atomic` whose transactions are deferred for requests that are meant to only read."""

    @functools.wraps(make_view_atomic)
    def made(self: BaseHandler, view: Callable[..., Any]) -> Any:
        atomic_view = make_view_atomic(self, view)
        if atomic_view is view:
            return view
        exempt = getattr(view, "_non_atomic_requests", ())

        @functools.wraps(atomic_view)
        def run(request: HttpRequest, /, *args: Any, **kwargs: Any) -> Any:
            atomic: list[Any] = [
                connections[alias]
                for alias in (replicated_aliases() if request.method in SAFE_METHODS else ())
                if connections.settings[alias]["ATOMIC_REQUESTS"] and alias not in exempt
            ]
            for connection in atomic:
                connection.replication.django.serves_safe_request = True
            try:
                return atomic_view(request, *args, **kwargs)
            finally:
                for connection in atomic:
                    connection.replication.django.serves_safe_request = False

        return run

    return made


BaseHandler.make_view_atomic = reading_side_by_side(BaseHandler.make_view_atomic)  # type: ignore[method-assign]


@receiver(request_finished)
def close_after_asgi(sender: Any, **kwargs: Any) -> None:
    """Close what an asynchronous server's request has opened, whatever `CONN_MAX_AGE` says.

    There each request has a thread of its own, so no other would ever use or close its connections.
    """
    if isinstance(sender, type) and issubclass(sender, ASGIHandler):
        aliases = replicated_aliases()
        for connection in connections.all(initialized_only=True):
            if connection.alias in aliases:
                connection.close()
