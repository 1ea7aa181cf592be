"""Runs a view again after a `TransactionConflict`.

The middleware does so only if that is harmless: the HTTP method or a decorator allows the view to
run twice, nothing that the view wrote was committed, and the request's body can be read again.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, ClassVar

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections
from django.http import HttpResponse
from django.http.request import UnreadablePostError

from raftdjango.client.own_writes import Record, recording
from raftdjango.conf import replicated_aliases
from raftdjango.exceptions import TransactionConflict
from raftdjango.middleware.base import Middleware
from raftdjango.middleware.decorators import retry_choice
from raftdjango.middleware.saved_request import SavedRequest
from raftdjango.transaction.retry import immediate, prepare_next

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

logger = logging.getLogger("raftdjango.requests")

STATE_ATTRIBUTE = "_raftdjango_retry"
PARTLY_COMMITTED = (
    "Something else that this request wrote is committed and stays: an earlier block, one of "
    "another database, or what a hook wrote. So RetryMiddleware does not run the view again."
)


class RetryMiddleware(Middleware):
    """Runs a view again if it raises `TransactionConflict`.

    Put it last in `MIDDLEWARE`, because later middleware runs again with the view. Subclass it to
    change its attributes.
    """

    methods: ClassVar[frozenset[str]] = frozenset({"GET", "HEAD", "OPTIONS", "PUT", "DELETE"})
    """The methods that are retried without a decorator. HTTP defines these as idempotent."""
    attempts: ClassVar[int] = 5
    exclusive_after: ClassVar[int] = 3
    """After this many conflicts the view runs in the mode IMMEDIATE: see `atomic_retry`."""

    def __call__(self, request: HttpRequest) -> Any:
        """Run the view until `process_exception` notes no conflict."""
        if self._async:
            return self._call_async(request)
        state = RetryState(request)
        while True:
            self._prepare_attempt(state)
            with (
                immediate(None, when=state.attempt > self.exclusive_after),
                recording() as state.written,
            ):
                response = self.get_response(request)
            if state.conflict is None:
                return response

    async def _call_async(self, request: HttpRequest) -> HttpResponseBase:
        state = RetryState(request)
        while True:
            # This runs in the thread of synchronous views and of the queries of asynchronous ones,
            # so it uses their connection.
            await sync_to_async(self._prepare_attempt)(state)
            with (
                immediate(None, when=state.attempt > self.exclusive_after),
                recording() as state.written,
            ):
                response: HttpResponseBase = await self.get_response(request)
            if state.conflict is None:
                return response

    def process_view(
        self, request: HttpRequest, view: Callable[..., Any], args: Any, kwargs: Any
    ) -> None:
        """Decide whether this view may run again, and if so keep the request's body."""
        state: RetryState | None = getattr(request, STATE_ATTRIBUTE, None)
        if state is not None:
            chosen = retry_choice(view, request.method)
            state.allowed = request.method in self.methods if chosen is None else chosen
            if state.allowed:
                _buffer_body(request)
                if not hasattr(request, "_body"):
                    state.saved.remember_forms()

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        """Swallow a conflict and note it for `__call__`, if the view can run again."""
        state: RetryState | None = getattr(request, STATE_ATTRIBUTE, None)
        if state is None or not isinstance(error, TransactionConflict):
            return None
        if state.written.committed:
            error.add_note(PARTLY_COMMITTED)
        if (
            not state.allowed
            or state.attempt >= self.attempts
            or state.written.may_have_written
            or not _can_be_read_again(state)
        ):
            return None
        state.conflict = error
        return HttpResponse(status=503)  # The next attempt replaces this response.

    def _prepare_attempt(self, state: RetryState) -> None:
        """Start an attempt. After a conflict, await the winning write and restore the request."""
        aliases = replicated_aliases()
        only = connections[aliases[0]] if len(aliases) == 1 else None
        if state.conflict is not None:
            logger.info("The view of %s runs again: %s", state.request.path, state.conflict)
            prepare_next(only, state.conflict, state.attempt)
            state.saved.restore()
        state.next_attempt()


class RetryState:
    """The state of one request across its attempts. It attaches itself to the request."""

    def __init__(self, request: HttpRequest) -> None:
        self.request = request
        self.attempt = 0
        self.allowed = False
        self.conflict: TransactionConflict | None = None
        self.written = Record()
        setattr(request, STATE_ATTRIBUTE, self)
        self.saved = SavedRequest(request)

    def next_attempt(self) -> None:
        self.attempt += 1
        self.conflict = None
        self.allowed = False


def _buffer_body(request: HttpRequest) -> None:
    """Buffer the body for later attempts, unless it is multipart, too large or partly read."""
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
            request.body  # noqa: B018 - buffers the body
        except UnreadablePostError:
            return  # The view gets the same error if it reads the body.


def _can_be_read_again(state: RetryState) -> bool:
    request = state.request
    if hasattr(request, "_body") or not getattr(request, "_read_started", False):
        return True
    # The body was consumed, but the saved form can stand in for it. Only a POST has a real form:
    # for other methods Django sets an empty one without parsing the body.
    return request.method == "POST" and state.saved.has_forms
