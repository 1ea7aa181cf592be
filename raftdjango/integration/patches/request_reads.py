"""Patches that treat each HTTP request and each bulk command as one unit of work.

See `backends/node_client/work.py`. These are patches rather than middleware, so that they also
apply to a project that has only added the app and the `ENGINE`, and so that they cover the reads of
every middleware. They also make each request the origin of its commits (see
`backends/node_client/origins.py`).
"""

from __future__ import annotations

import functools
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from django.http import StreamingHttpResponse

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.node_client.early_proofs import EarlyProofs
from raftdjango.backends.node_client.loading import LOCAL_COMMANDS
from raftdjango.backends.node_client.origins import RequestSource, naming_process
from raftdjango.backends.node_client.work import Work, recognized
from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.middleware.errors import recording_request

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
    from contextlib import AbstractContextManager

    from django.core.handlers.base import BaseHandler
    from django.core.management.base import BaseCommand
    from django.http import HttpRequest

BULK_COMMANDS = (
    "clearsessions",
    "createcachetable",
    "dumpdata",
    "flush",
    "inspectdb",
    "loaddata",
    "migrate",
    "remove_stale_contenttypes",
    "showmigrations",
    "sqlflush",
    "sqlmigrate",
)
"""The commands that do one job and end. Any other command may be a worker's endless loop."""


def read_current_data(get_response: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response()` so that a request waits once for each database."""

    @functools.wraps(get_response)
    def wrapper(self: BaseHandler, request: HttpRequest) -> Any:
        source = RequestSource(request)
        with _handling(request) as work, source:
            response = get_response(self, request)
        _finish(work, source, response)
        return response

    return wrapper


def read_current_data_async(get_response: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
    """Wrap `BaseHandler.get_response_async()` in the same way as `read_current_data()`."""

    @functools.wraps(get_response)
    async def wrapper(self: BaseHandler, request: HttpRequest) -> Any:
        source = RequestSource(request)
        with _handling(request) as work, source:
            response = await get_response(self, request)
        _finish(work, source, response)
        return response

    return wrapper


@contextmanager
def _handling(request: HttpRequest) -> Iterator[Work]:
    early_proofs = EarlyProofs(request.method or "", request.path_info)
    work = Work(is_unsafe_request=request.method not in SAFE_METHODS, early_proofs=early_proofs)
    early_proofs.on_arrival()
    try:
        with work.running(), recording_request(request):
            yield work
    except BaseException:  # Django cancels an async request if the visitor leaves.
        work.end()
        raise


def _finish(work: Work, source: RequestSource, response: Any) -> None:
    """End the request, or extend it over a body that is generated while it is being sent."""
    # A server can only pass a file to the operating system if the content has not been replaced.
    is_file = getattr(response, "file_to_stream", None) is not None
    if is_file or not isinstance(response, StreamingHttpResponse):
        work.end()
        return
    work.drop_early_proofs()  # The body may never be sent.
    content: Any = response.streaming_content
    stream = _stream_async if response.is_async else _stream
    response.streaming_content = stream(work, source, content)


def _stream(work: Work, source: RequestSource, chunks: Iterator[bytes]) -> Iterator[bytes]:
    try:
        while True:
            with work.running(), source:
                chunk = next(chunks, None)
            if chunk is None:
                return
            yield chunk
    finally:
        work.end()


async def _stream_async(
    work: Work, source: RequestSource, chunks: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    try:
        while True:
            with work.running(), source:
                chunk = await anext(chunks, None)
            if chunk is None:
                return
            yield chunk
    finally:
        work.end()


def limit_command_waits(execute: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `BaseCommand.execute()` so that Django's commands don't wait for each query."""

    @functools.wraps(execute)
    def wrapper(self: BaseCommand, /, *args: Any, **options: Any) -> Any:
        name = type(self).__module__.rpartition(".")[2]
        with _command_context(name), naming_process(name):
            return execute(self, *args, **options)

    return wrapper


def _command_context(name: str) -> AbstractContextManager[None]:
    if name in LOCAL_COMMANDS:
        return unchecked()
    return recognized() if name in BULK_COMMANDS else nullcontext()
