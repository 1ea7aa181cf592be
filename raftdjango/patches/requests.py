"""Patches Django's request handling for a replicated site.

A failed save of a changed session is answered with 503, `ATOMIC_REQUESTS` defers the write lock for
GET, HEAD and OPTIONS, and connections are closed after an ASGI request. A request for the admin's
cluster page reads what this machine has, and does not save its session.
"""

from __future__ import annotations

import functools
import logging
from types import MethodType
from typing import TYPE_CHECKING, Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.exceptions import SessionInterrupted
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.handlers.asgi import ASGIHandler
from django.core.signals import request_finished
from django.db import connections
from django.dispatch import receiver
from django.http import HttpResponse
from django.utils.cache import patch_vary_headers

from raftdjango.conf import replicated_aliases
from raftdjango.consistency import local
from raftdjango.consistency.cluster_page import is_for_cluster_page
from raftdjango.exceptions import ReplicationError
from raftdjango.middleware.errors import RECORD_ATTRIBUTE, replication_error_behind

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.handlers.base import BaseHandler
    from django.http import HttpRequest

    ProcessResponse = Callable[[SessionMiddleware, HttpRequest, HttpResponse], HttpResponse]

logger = logging.getLogger("raftdjango.requests")

RETRY_AFTER_S = 5
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})


def saving_sessions(process_response: ProcessResponse) -> ProcessResponse:
    """Wrap `SessionMiddleware.process_response` to answer 503 if the cluster cannot save a session.

    Django takes every database error there for a deleted session, and answers 400. If the save
    would only have extended the session's expiry, the view's response is returned instead.
    """

    @functools.wraps(process_response)
    def answered(
        self: SessionMiddleware, request: HttpRequest, response: HttpResponse
    ) -> HttpResponse:
        if is_for_cluster_page(request) and _has_the_same_session(request):
            patch_vary_headers(response, ["Cookie"])
            return response
        # Saving reads the session too, so ask now whether the request itself has done so.
        was_accessed = hasattr(request, "session") and request.session.accessed
        try:
            return process_response(self, request, response)
        except (SessionInterrupted, UpdateError, ReplicationError) as error:
            reason = replication_error_behind(error)
            if reason is None:
                raise
        if not was_accessed or _is_session_unchanged(self, request):
            logger.info("The session's expiry was not extended for %r: %s", request.path, reason)
            patch_vary_headers(response, ["Cookie"])
            return response
        logger.error(
            "%s is answered 503, since saving its session failed: %s", request.path, reason
        )
        return _session_not_saved(request)

    return answered


def saving_sessions_in_subclasses(init: Callable[..., None]) -> Callable[..., None]:
    """Wrap `SessionMiddleware.__init__` to apply `saving_sessions` to a subclass's own method.

    Some applications override `process_response` and save the session without calling `super()`.
    """

    @functools.wraps(init)
    def initialize(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        process_response = type(self).process_response
        if process_response is not SessionMiddleware.process_response:
            self.process_response = MethodType(saving_sessions(process_response), self)

    return initialize


def _is_session_unchanged(middleware: SessionMiddleware, request: HttpRequest) -> bool:
    """Return whether the request's session has the key and the data that are stored.

    The flag `modified` cannot tell. With `SESSION_SAVE_EVERY_REQUEST`, views may rely on changes
    such as `session["cart"].append(item)`, which do not set it.
    """
    if not _has_the_same_session(request):
        return False
    session = request.session
    try:
        with local():
            stored = middleware.SessionStore(session.session_key).load()
            # The serializer changes some values. For example, JSON turns tuples into lists.
            return bool(stored == session.decode(session.encode(dict(session.items()))))
    except ReplicationError:
        return False


def _session_not_saved(request: HttpRequest) -> HttpResponse:
    """Return a 503 response, which invites a retry unless the view is known to have committed."""
    written = getattr(request, RECORD_ATTRIBUTE, None)
    if written is not None and written.committed:
        text = "Only a part of this was saved. Check which before you send it again."
        headers = {}
    else:
        text = "This site cannot save anything at the moment. Please try again in a few seconds."
        headers = {"Retry-After": str(RETRY_AFTER_S)}
    return HttpResponse(text, status=503, content_type="text/plain; charset=utf-8", headers=headers)


def _has_the_same_session(request: HttpRequest) -> bool:
    """Return whether the request still has the session that it came with: no login or logout."""
    key = request.COOKIES.get(settings.SESSION_COOKIE_NAME)
    return key is not None and hasattr(request, "session") and request.session.session_key == key


def reading_side_by_side(make_view_atomic: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.make_view_atomic` so that safe requests get deferred transactions."""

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


def reading_locally(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response` or its async twin to exempt the cluster page.

    `DEFAULT_CONSISTENCY` does not apply to that page's request, including its middleware.
    """
    get_locally = local()(get_response)

    @functools.wraps(get_response)
    def get(self: BaseHandler, request: HttpRequest) -> Any:
        return (get_locally if is_for_cluster_page(request) else get_response)(self, request)

    return markcoroutinefunction(get) if iscoroutinefunction(get_response) else get


@receiver(request_finished)
def close_after_asgi(sender: Any, **kwargs: Any) -> None:
    """Close the replicated connections of an ASGI request, whatever `CONN_MAX_AGE` says.

    Each such request has its own thread, so no later request would use or close these connections.
    """
    if isinstance(sender, type) and issubclass(sender, ASGIHandler):
        aliases = replicated_aliases()
        for connection in connections.all(initialized_only=True):
            if connection.alias in aliases:
                with connection.between_requests():  # type: ignore[attr-defined]
                    connection.close()
