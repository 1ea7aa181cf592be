"""Call the project's ASGI application with a request that has passed through the proxy."""

from __future__ import annotations

from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, Any

from asgiref.compatibility import guarantee_single_callable

from raftdjango.utils.files.body_budget import BodyTooLarge, BudgetedBody, body_factory
from raftdjango.utils.files.temporary import DiskFull
from raftdjango.web import full_disk
from raftdjango.web.downloads import ASGIDownload
from raftdjango.web.visitors import Balancers, is_https, remote_address, server_address

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

PLAIN_SCHEMES = {"http": "http", "websocket": "ws"}
SECURE_SCHEMES = {"http": "https", "websocket": "wss"}


class ProxiedApplication:
    """Wraps an ASGI application that is served behind the proxy."""

    def __init__(self, application: Callable[..., Any]) -> None:
        self._application = guarantee_single_callable(application)  # type: ignore[no-untyped-call]
        self._balancers = Balancers()
        self._budget = full_disk.create_budget()

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        """Call the application with a scope that describes the visitor's connection."""
        if scope["type"] in PLAIN_SCHEMES:
            peer, _ = scope.get("client") or ("", 0)
            remote = remote_address(peer, _header(scope, b"x-raftdjango-remote"))
            address = self._balancers.visitor_address(
                remote, lambda name: _header(scope, name.encode())
            )
            is_secure = is_https(_header(scope, b"x-forwarded-proto"))
            schemes = SECURE_SCHEMES if is_secure else PLAIN_SCHEMES
            scope = {
                **scope,
                "client": (address, 0),
                "scheme": schemes[scope["type"]],
                "server": server_address(_header(scope, b"host"), is_secure=is_secure),
            }
        if scope["type"] == "http":
            try:
                streaming = _header(scope, b"x-raftdjango-streaming")
                download = ASGIDownload(scope["method"], scope["path"], send, streaming)
                length = _header(scope, b"content-length")
                with self._budgeting(address, length), closing(download):
                    await self._application(scope, receive, download.send)
            except BodyTooLarge as error:
                await _respond(send, 413, str(error).encode())
            except DiskFull as error:
                full_disk.log_rejection(scope["path"], error)
                await _respond(send, 507, full_disk.BODY)
        else:
            await self._application(scope, receive, send)

    @contextmanager
    def _budgeting(self, address: str, content_length: str) -> Iterator[None]:
        """Charge the request's body to the visitor, if Django's handler stores that body."""

        def create_body() -> BudgetedBody:
            body = BudgetedBody(self._budget, address, content_length)
            # Some versions of Django leave the body open after an error.
            return cleanup.enter_context(closing(body))

        with ExitStack() as cleanup:
            cleanup.callback(body_factory.reset, body_factory.set(create_body))
            yield


async def _respond(send: Any, status: int, body: bytes) -> None:
    headers = [(b"content-type", b"text/plain")]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def _header(scope: dict[str, Any], name: bytes) -> str:
    return b",".join(value for key, value in scope["headers"] if key == name).decode("latin-1")
