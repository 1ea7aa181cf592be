"""Middleware that selects the current shard for each request."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from asgiref.sync import sync_to_async

from raftdjango.middleware.base import Middleware
from raftdjango.shards.current import using_shard
from raftdjango.shards.keys import shard

if TYPE_CHECKING:
    from uuid import UUID

    from django.http import HttpRequest


class ShardMiddleware(Middleware):
    """Middleware that runs each request inside `shard(key)`.

    Subclasses must implement `get_key()` to determine the request's shard key.
    """

    def get_key(self, request: HttpRequest) -> str | int | UUID | None:
        """Return the request's shard key, or None if the request does not need a shard.

        This method may query the database, even under ASGI.
        """
        raise NotImplementedError(
            "ShardMiddleware cannot be used directly. Create a subclass that provides a "
            "get_key(request) method, and add the subclass to MIDDLEWARE."
        )

    def _resolve_key(self, request: HttpRequest) -> str | int | UUID | None:
        return self.get_key(request)

    def __call__(self, request: HttpRequest) -> Any:
        """Activate the shard for the request's shard key and process the request."""
        if self._async:
            return self._call_async(request)
        if (key := self._resolve_key(request)) is None:
            # An unfinished generator from an earlier request may have left a shard selected in
            # this thread, so clear the selection explicitly.
            with using_shard(None):
                return self.get_response(request)
        with shard(key):
            return self.get_response(request)

    async def _call_async(self, request: HttpRequest) -> Any:
        if (key := await sync_to_async(self._resolve_key)(request)) is None:
            with using_shard(None):
                return await self.get_response(request)
        async with shard(key):
            return await self.get_response(request)
