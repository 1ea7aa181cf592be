"""Middleware that retries a view after a `TransactionConflict`.

A view is only retried if doing so is safe, which requires all of the following:

* The HTTP method or a decorator allows the view to run more than once.
* None of the view's writes have been committed or might still be committed.
* The request body can be read again.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, ClassVar

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections
from django.http import HttpResponse
from django.http.request import UnreadablePostError

from raftdjango.backends.node_client.own_writes import WriteTracker, recording
from raftdjango.conf import model_aliases
from raftdjango.exceptions import TransactionConflict
from raftdjango.middleware.base import Middleware
from raftdjango.middleware.decorators import retry_override
from raftdjango.middleware.saved_request import SavedRequest
from raftdjango.transaction.retry import RetryPolicy

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

logger = logging.getLogger("raftdjango.requests")

STATE_ATTRIBUTE = "_raftdjango_retry"
PARTLY_COMMITTED_NOTE = (
    "RetryMiddleware did not retry the view because the request has already committed other "
    "writes, which cannot be rolled back. These writes were made by an earlier transaction, a "
    "transaction on another database, or an on_commit() hook."
)


class RetryMiddleware(Middleware):
    """Retries a view that raises `TransactionConflict`.

    List this middleware last in `MIDDLEWARE`, because any middleware after it also runs again on
    each retry. To configure it, create a subclass and override the class attributes.
    """

    methods: ClassVar[frozenset[str]] = frozenset({"GET", "HEAD", "OPTIONS", "PUT", "DELETE"})
    """The HTTP methods that are retried without a decorator. The defaults are all idempotent."""
    attempts: ClassVar[int] = 5
    """Maximum number of attempts, including the first."""
    exclusive_after: ClassVar[int] = 3
    """Number of conflicts after which the view runs in IMMEDIATE mode. See `atomic_retry`."""

    def __call__(self, request: HttpRequest) -> Any:
        """Run the view, and run it again whenever `process_exception()` requests a retry."""
        if self._async:
            return self._call_async(request)
        state = RetryState(request, RetryPolicy(self.attempts, self.exclusive_after))
        while True:
            self._prepare_attempt(state)
            with state.policy.transaction_mode(None), recording() as state.writes:
                response = self.get_response(request)
            if state.conflict is None:
                return response

    async def _call_async(self, request: HttpRequest) -> HttpResponseBase:
        state = RetryState(request, RetryPolicy(self.attempts, self.exclusive_after))
        while True:
            # `sync_to_async()` uses the thread that runs synchronous views and the queries of async
            # views, so this call shares the view's database connection.
            await sync_to_async(self._prepare_attempt)(state)
            with state.policy.transaction_mode(None), recording() as state.writes:
                response: HttpResponseBase = await self.get_response(request)
            if state.conflict is None:
                return response

    def process_view(
        self, request: HttpRequest, view: Callable[..., Any], args: Any, kwargs: Any
    ) -> None:
        """Determine whether the view may be retried, and if so, preserve the request body."""
        state: RetryState | None = getattr(request, STATE_ATTRIBUTE, None)
        if state is None:
            return
        override = retry_override(view, request.method)
        state.may_retry = request.method in self.methods if override is None else override
        if state.may_retry:
            _buffer_body(request)
            if not hasattr(request, "_body"):
                state.saved_request.save_forms_when_parsed()

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Suppress a conflict and request a retry, provided that the view can be retried safely."""
        state: RetryState | None = getattr(request, STATE_ATTRIBUTE, None)
        if state is None or not isinstance(error, TransactionConflict):
            return None
        if state.writes.committed:
            error.add_note(PARTLY_COMMITTED_NOTE)
        if (
            not state.may_retry
            or not state.policy.allows_retry(error)
            or state.writes.may_have_written
            or not _can_reread_body(state)
        ):
            return None
        state.conflict = error
        return HttpResponse(status=503)  # This placeholder is discarded when the view is retried.

    def _prepare_attempt(self, state: RetryState) -> None:
        """Start an attempt. Before a retry, back off and restore the request's original state."""
        aliases = model_aliases()
        # A conflict does not identify its database, so a retry can only wait for the conflicting
        # write if there is exactly one database with models. The cache and the storage retry their
        # own conflicts.
        connection = connections[aliases[0]] if len(aliases) == 1 else None
        if state.conflict is not None:
            logger.info(
                "Retrying the view for %s after a conflict: %s", state.request.path, state.conflict
            )
            state.policy.prepare_retry(connection, state.conflict)
            state.saved_request.restore()
        state.next_attempt()


class RetryState:
    """The retry state of a request. The constructor attaches the instance to the request."""

    def __init__(self, request: HttpRequest, policy: RetryPolicy) -> None:
        self.request = request
        self.policy = policy
        self.may_retry = False
        self.conflict: TransactionConflict | None = None
        self.writes = WriteTracker()
        setattr(request, STATE_ATTRIBUTE, self)
        self.saved_request = SavedRequest(request)

    def next_attempt(self) -> None:
        self.conflict = None
        self.may_retry = False


def _buffer_body(request: HttpRequest) -> None:
    """Buffer the request body for retries, unless it is multipart, too large or partially read."""
    try:
        length = int(request.META.get("CONTENT_LENGTH") or 0)
    except ValueError:
        return
    limit = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
    if (
        length > 0
        and (limit is None or length <= limit)
        and not request.content_type.startswith("multipart/")  # type: ignore[union-attr]
        and not getattr(request, "_read_started", False)
    ):
        try:
            request.body  # noqa: B018 - accessing the property buffers the body
        except UnreadablePostError:
            return  # If the view reads the body, that read will also fail.


def _can_reread_body(state: RetryState) -> bool:
    request = state.request
    if not getattr(request, "_read_started", False) or hasattr(request, "_body"):
        return True
    # The body has been consumed, but saved form data can be used instead. This only works for POST
    # requests. For other methods, Django creates empty form data without parsing the body.
    return request.method == "POST" and state.saved_request.has_form_data
