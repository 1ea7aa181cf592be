"""`ShardMiddleware`: chooses the shard for a whole request."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async

from raftdjango.middleware.base import Middleware
from raftdjango.shards.current import inside
from raftdjango.shards.keys import shard

if TYPE_CHECKING:
    from uuid import UUID

    from django.http import HttpRequest


class ShardMiddleware(Middleware):
    """Runs each request inside `shard(key)`. A subclass says how a request names its key."""

    def get_key(self, request: HttpRequest) -> str | int | UUID | None:
        """Return the request's key, or None if it has none. This may query, also under ASGI."""
        raise NotImplementedError(
            "Put a subclass of ShardMiddleware into MIDDLEWARE, with a method get_key(request)."
        )

    def _key_of(self, request: HttpRequest) -> str | int | UUID | None:
        return self.get_key(request)

    def __call__(self, request: HttpRequest) -> Any:
        """Get the response inside the shard of the request's key."""
        if self._async:
            return self._call_async(request)
        if (key := self._key_of(request)) is None:
            with inside(None):  # An earlier request's generator may have left one in this thread.
                return self.get_response(request)
        with shard(key):
            return self.get_response(request)

    async def _call_async(self, request: HttpRequest) -> Any:
        if (key := await sync_to_async(self._key_of)(request)) is None:
            with inside(None):
                return await self.get_response(request)
        async with shard(key):
            return await self.get_response(request)
