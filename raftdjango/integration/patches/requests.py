"""Patches that adapt Django's request handling to replicated databases.

* If the cluster is unavailable, or cannot save a modified session, the response is HTTP 503.
* With `ATOMIC_REQUESTS`, GET, HEAD and OPTIONS requests defer acquiring the write lock, unless
  their page has recently written.
* Replicated connections are closed at the end of each ASGI request.
* A machine that may have missed a session does not delete the session's cookie.
* Requests for the admin's cluster page wait only briefly for current data, and do not save the
  session, so the page remains available during an outage.
"""

from __future__ import annotations

import functools
import logging
from contextlib import ExitStack, contextmanager
from types import MethodType
from typing import TYPE_CHECKING, Any

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.apps import apps
from django.conf import settings
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.exceptions import SessionInterrupted
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.handlers.asgi import ASGIHandler
from django.core.signals import request_finished
from django.db import connections, router
from django.dispatch import receiver
from django.http import HttpResponse
from django.utils.cache import patch_vary_headers

from raftdjango.backends.node_client import callers
from raftdjango.backends.sqlite3.lookups import wrapping_queries
from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.backends.sqlite3.read_waits import has_current_reads
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.safe_requests import SafeRequest
from raftdjango.conf import followed_alias, replicated_aliases
from raftdjango.consistency import local
from raftdjango.consistency.cluster_page import is_for_cluster_page
from raftdjango.exceptions import ClusterUnavailable, ReplicationError, TransactionConflict
from raftdjango.middleware.errors import (
    WRITE_RECORD_ATTRIBUTE,
    interrupted_detail,
    outage_response,
    partly_saved_detail,
    underlying_replication_error,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.core.handlers.base import BaseHandler
    from django.http import HttpRequest

    ProcessResponse = Callable[[SessionMiddleware, HttpRequest, HttpResponse], HttpResponse]

logger = logging.getLogger("raftdjango.requests")


def handle_outages(handle_uncaught_exception: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `handle_uncaught_exception()` to return 503 instead of 500 for `ClusterUnavailable`.

    `ClusterErrorMiddleware` sees only the errors of views, and a project may not have installed it.
    """

    @functools.wraps(handle_uncaught_exception)
    def wrapper(request: HttpRequest, resolver: Any, exc_info: Any) -> Any:
        _, error, _ = exc_info
        if isinstance(error, ClusterUnavailable) and not settings.DEBUG_PROPAGATE_EXCEPTIONS:
            return outage_response(request, error)
        return handle_uncaught_exception(request, resolver, exc_info)

    return wrapper


def handle_session_errors(process_response: ProcessResponse) -> ProcessResponse:
    """Wrap `SessionMiddleware.process_response()` to return 503 if a session cannot be saved.

    Django treats any database error during the save as a sign that the session was deleted, and
    returns 400. This wrapper handles replication errors separately. If the save would only have
    extended the session's expiry, the error is logged and the view's response is returned.
    """

    @functools.wraps(process_response)
    def wrapper(
        self: SessionMiddleware, request: HttpRequest, response: HttpResponse
    ) -> HttpResponse:
        is_cluster_page = is_for_cluster_page(request) and _has_original_session_key(request)
        if is_cluster_page or _may_have_missed_session(self, request):
            patch_vary_headers(response, ["Cookie"])
            return response
        # Read `accessed` before saving the session, because saving also sets this flag.
        was_accessed = hasattr(request, "session") and request.session.accessed
        try:
            return process_response(self, request, response)
        except (SessionInterrupted, UpdateError, ReplicationError) as error:
            cause = underlying_replication_error(error)
            if cause is None:
                raise
        if not was_accessed or _is_session_unchanged(self, request):
            logger.info("Could not extend the session's expiry for %r: %s", request.path, cause)
            patch_vary_headers(response, ["Cookie"])
            return response
        logger.error(
            "Returning 503 for %s because the session could not be saved: %s", request.path, cause
        )
        return _session_not_saved_response(request)

    return wrapper


def handle_session_errors_in_subclasses(init: Callable[..., None]) -> Callable[..., None]:
    """Wrap `SessionMiddleware.__init__()` to apply `handle_session_errors()` to subclasses.

    This is necessary because some apps override `process_response()` and save the session without
    calling `super()`.
    """

    @functools.wraps(init)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        process_response = type(self).process_response
        if process_response is not SessionMiddleware.process_response:
            self.process_response = MethodType(handle_session_errors(process_response), self)

    return wrapper


def _may_have_missed_session(middleware: SessionMiddleware, request: HttpRequest) -> bool:
    """Return whether the request has not found its session, although the session may exist.

    Django would delete the cookie, and so log the user out on every machine.
    """
    key = request.COOKIES.get(settings.SESSION_COOKIE_NAME)
    session = getattr(request, "session", None)
    # A logout marks the session as modified.
    if not key or session is None or session.modified or not session.is_empty():
        return False
    from raftdjango.consistency.sessions import session_aliases  # This imports every engine.

    aliases = session_aliases()
    if not aliases:
        return False
    if not all(map(has_current_reads, aliases)):
        return True
    # Look again, because the view may have used `local()`.
    stored = middleware.SessionStore(key)
    stored.load()
    return stored.session_key is not None


def _is_session_unchanged(middleware: SessionMiddleware, request: HttpRequest) -> bool:
    """Return whether the request's session key and data match the stored session.

    Checking `session.modified` is not enough. With `SESSION_SAVE_EVERY_REQUEST`, views may rely on
    in-place changes such as `session["cart"].append(item)`, which do not set that flag.
    """
    if not _has_original_session_key(request):
        return False
    session = request.session
    try:
        with local():
            stored_data = middleware.SessionStore(session.session_key).load()
            # Round-trip the data before comparing it because serialization changes some values.
            # For example, JSON turns tuples into lists.
            return bool(stored_data == session.decode(session.encode(dict(session.items()))))
    except ReplicationError:
        return False


def _session_not_saved_response(request: HttpRequest) -> HttpResponse:
    """Return a 503 response that does not invite a retry, because the view has already run."""
    writes = getattr(request, WRITE_RECORD_ATTRIBUTE, None)
    text = partly_saved_detail() if writes is None or writes.committed else interrupted_detail()
    return HttpResponse(text, status=503, content_type="text/plain; charset=utf-8")


def _has_original_session_key(request: HttpRequest) -> bool:
    """Return whether the session key still matches the cookie. Login and logout change the key."""
    key = request.COOKIES.get(settings.SESSION_COOKIE_NAME)
    return key is not None and hasattr(request, "session") and request.session.session_key == key


def defer_safe_requests(make_view_atomic: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.make_view_atomic()` so that pages that only read take no write lock."""

    @functools.wraps(make_view_atomic)
    def wrapper(self: BaseHandler, view: Callable[..., Any]) -> Any:
        atomic_view = make_view_atomic(self, view)
        # Django never makes an async view atomic, but tools such as Sentry wrap every view here.
        if atomic_view is view or iscoroutinefunction(atomic_view):
            return atomic_view
        exempt_aliases = getattr(view, "_non_atomic_requests", ())

        @functools.wraps(atomic_view)
        def wrapped_view(request: HttpRequest, /, *args: Any, **kwargs: Any) -> Any:
            candidates = replicated_aliases() if request.method in SAFE_METHODS else ()
            aliases = [
                alias
                for alias in candidates
                if connections.settings[alias]["ATOMIC_REQUESTS"] and alias not in exempt_aliases
            ]
            if not aliases:
                return atomic_view(request, *args, **kwargs)
            with _serving_safe_request(request, aliases):
                return atomic_view(request, *args, **kwargs)

        return wrapped_view

    return wrapper


@contextmanager
def _serving_safe_request(request: HttpRequest, aliases: list[str]) -> Iterator[None]:
    """Tell the next transaction on each database that it wraps this request."""
    view_name = callers.current()
    url = request.META.get("HTTP_HOST", "") + request.path
    models = tolerant_models()
    tables = {model._meta.db_table for model in models}
    safe_requests = {alias: SafeRequest(alias, view_name, url, tables) for alias in aliases}
    try:
        for alias, safe_request in safe_requests.items():
            replication_of(connections[alias]).django.next_safe_request = safe_request
        with forgetting_lookups(models):
            yield
    except TransactionConflict:
        # `get_or_create()` and `select_for_update()` can conflict before any attempt to write.
        for safe_request in safe_requests.values():
            safe_request.record_write()
        raise
    finally:
        for alias, safe_request in safe_requests.items():
            replication_of(connections[alias]).django.next_safe_request = None
            safe_request.finish()


def serve_cluster_page(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response()` so that the cluster page's middleware does not wait."""

    @functools.wraps(get_response)
    def wrapper(self: BaseHandler, request: HttpRequest) -> Any:
        if not is_for_cluster_page(request):
            return get_response(self, request)
        # Most processes never serve this page.
        from raftdjango.consistency import cluster_page_access as access

        with access.check(request), access.reading_locally(request):
            return get_response(self, request)

    return wrapper


def serve_cluster_page_async(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response_async()` in the same way as `serve_cluster_page()`."""

    @functools.wraps(get_response)
    async def wrapper(self: BaseHandler, request: HttpRequest) -> Any:
        if not is_for_cluster_page(request):
            return await get_response(self, request)
        from raftdjango.consistency import cluster_page_access as access

        # The check belongs in the thread that has the request's connections.
        with await sync_to_async(access.check)(request), access.reading_locally(request):
            return await get_response(self, request)

    return wrapper


@receiver(request_finished)
def close_after_asgi(sender: Any, **kwargs: Any) -> None:
    """Close replicated connections at the end of an ASGI request, regardless of `CONN_MAX_AGE`.

    Each ASGI request runs in its own thread, so later requests would never reuse or close these
    connections.
    """
    if isinstance(sender, type) and issubclass(sender, ASGIHandler):
        aliases = replicated_aliases()
        for connection in connections.all(initialized_only=True):
            if followed_alias(connection.alias) in aliases:
                with connection.between_requests():  # type: ignore[attr-defined]
                    connection.close()


def forgetting_lookups(models: list[Any]) -> ExitStack:
    """Return a context manager that leaves the block's lookups of `models` out of any replay.

    Wagtail looks for a rendition, resizes the image, and then creates the row in a way that
    tolerates an existing one. It stores an embed, such as the player for a video, in the same way.
    Its code is therefore correct even if the first lookup is outdated, and a safe request's
    transaction leaves such lookups out of its replay.

    Such a page writes only on its first visit, so these writes do not make later requests take the
    lock first. Otherwise, those requests would resize images and fetch embeds while they block all
    writers.
    """
    stack = ExitStack()
    for model in models:
        connection = connections[router.db_for_write(model)]
        if not hasattr(connection, "replication"):
            continue
        source = f"{connection.ops.quote_name(model._meta.db_table)} WHERE "
        wrapper = functools.partial(_execute_and_forget, source)
        stack.enter_context(wrapping_queries(connection, wrapper))
    return stack


def tolerant_models() -> list[Any]:
    """Return the installed models whose rows Wagtail creates on a page's first visit."""
    models = []
    if apps.is_installed("wagtail.images"):
        from wagtail.images import get_image_model  # type: ignore[import-not-found]

        models.append(get_image_model().get_rendition_model())
    if apps.is_installed("wagtail.embeds"):
        from wagtail.embeds.models import Embed  # type: ignore[import-not-found]

        models.append(Embed)
    return models


def _execute_and_forget(
    source: str, execute: Callable[..., Any], sql: str, params: Any, many: Any, context: Any
) -> Any:
    """Execute a statement. Leave it and earlier queries of `source` alone out of the replay."""
    transaction = replication_of(context["connection"]).transaction
    if sql.startswith("INSERT"):
        # `get_or_create()` has restored its lookup, and may have yielded while it stored the file.
        # If the row exists by now, the unique constraint makes Django return that row.
        with transaction.state.mutex:
            transaction.state.history.forget_queries(lambda step: _is_lookup(step.sql, source), 0)
    returned = execute(sql, params, many, context)
    if _is_lookup(sql, source):
        result = getattr(context["cursor"].cursor, "recorded_result", None)
        if result is not None:
            transaction.forget_query(result)
    return returned


def _is_lookup(sql: str, source: str) -> bool:
    return sql.startswith("SELECT") and sql.partition(" FROM ")[2].startswith(source)
