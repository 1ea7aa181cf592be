"""Middleware that lets users see their own writes, whichever machine handles their next request.

If a request writes to the database, the response includes a signed token that contains the log
index of the last write. The token is sent both in a cookie, for browsers, and in a header, for
other clients. When a later request includes the token, the middleware waits until the local
database has applied that entry. Usually, the entry has already been applied. Tokens that belong to
another cluster or have an invalid signature are ignored.

On a member, every request waits for all earlier writes anyway. The token matters on a replica, and
for the reads that a project has made `local()` or `bounded()`.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core import signing
from django.db import connections
from django.http import HttpResponse
from django.http.request import HttpHeaders

from raftdjango.backends.node_client.consistency_levels import at_least_level
from raftdjango.backends.node_client.own_writes import recording
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import group_of, is_shard, replicated_aliases
from raftdjango.consistency.cluster_page import is_for_cluster_page
from raftdjango.exceptions import ReplicationError
from raftdjango.middleware.base import Middleware

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

    Positions = dict[tuple[str, str], int]
    """Log indexes, keyed by (cluster id, group name)."""

SALT = "raftdjango.middleware.ReadYourWritesMiddleware"
TOKEN_LENGTH_MAX = 4096
VERIFIED_TOKENS_MAX = 512
SHARD_ID_BYTES = 3
"""Number of bytes of a shard's cluster id that are included in a token.

The id is truncated because proxies may limit the total size of the headers to 4 KiB.
"""
CLUSTER_PAGE_TIMEOUT_S = 0.25
STATE_SQL = "SELECT cluster_id, applied_index FROM main.raftdjango_state"


class ReadYourWritesMiddleware(Middleware):
    """Delays a request until the client's earlier writes have been applied on this machine.

    List this middleware first in `MIDDLEWARE` so that it runs before any database reads. To
    configure it, create a subclass and override the class attributes.
    """

    header: ClassVar[str] = "Raft-Position"
    """The name of the request and response header that contains the token."""
    cookie_name: ClassVar[str | None] = "raft_position"
    """The name of the cookie that contains the token, or None to use only the header."""
    max_age_s: ClassVar[int] = 600
    """The lifetime of the cookie, in seconds.

    Only the browser enforces this limit. The server does not check a token's age, because clocks
    may differ between machines and an old index does not cause a wait.
    """
    wait_s_max: ClassVar[float] = 3.0
    """Maximum time to wait for this machine to catch up before returning a 503 response."""
    always: ClassVar[bool] = False
    """Whether to issue a token for read-only requests as well.

    This guarantees that a user never sees older data after switching to another machine, at the
    cost of an extra query and a cookie for each response.
    """

    def __call__(self, request: HttpRequest) -> Any:
        """Wait for the writes in the request's token, process the request, and add a new token."""
        if self._async:
            return self._call_async(request)
        positions: Positions = {}
        if requested := self._requested_positions(request):
            try:
                positions = self._catch_up(request, requested)
            except ReplicationError as error:
                return self.unavailable(error)
        with recording() as writes:
            response = self.get_response(request)
        if writes or self.always:
            self._add_token(request, response, positions, writes)
        return response

    async def _call_async(self, request: HttpRequest) -> HttpResponseBase:
        positions: Positions = {}
        if requested := self._requested_positions(request):
            try:
                positions = await sync_to_async(self._catch_up)(request, requested)
            except ReplicationError as error:
                return self.unavailable(error)
        with recording() as writes:
            response: HttpResponseBase = await self.get_response(request)
        if writes or self.always:
            await sync_to_async(self._add_token)(request, response, positions, writes)
        return response

    # -- request handling -----------------------------------------------------------------------

    def _requested_positions(self, request: HttpRequest) -> Positions:
        """Merge the tokens in the header and the cookie, keeping the highest index for each log."""
        # `request.headers` would first convert all of the request's headers.
        tokens = [request.META.get(HttpHeaders.to_wsgi_name(self.header), "")]
        if self.cookie_name is not None:
            tokens.append(request.COOKIES.get(self.cookie_name, ""))
        requested: Positions = {}
        for token in tokens:
            for log_id, index in self._parse_token(token).items():
                requested[log_id] = max(index, requested.get(log_id, 0))
        return requested

    def _parse_token(self, token: str) -> Positions:
        if not token or len(token) > TOKEN_LENGTH_MAX:
            return {}
        try:
            return dict(_verify(token, settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS))
        except (signing.BadSignature, ValueError, TypeError):
            return {}

    def _catch_up(self, request: HttpRequest, requested: Positions) -> Positions:
        """Wait until the local databases have reached the requested positions.

        Positions that belong to other clusters are ignored. Return the remaining positions.
        """
        positions: Positions = {}
        groups = {group for _, group in requested}
        aliases = [alias for alias in replicated_aliases() if group_of(alias) in groups]
        for alias in aliases:
            log_id, applied_index = _local_position(alias)
            index = requested.get(log_id, 0)
            if index > applied_index:
                self._wait_for_index(request, alias, index)
            if index:
                positions[log_id] = index
        return positions

    def _wait_for_index(self, request: HttpRequest, alias: str, index: int) -> None:
        consistency = replication_of(connections[alias]).consistency
        if is_for_cluster_page(request):
            # The cluster page must load even on a lagging machine, to help diagnose the lag.
            with suppress(ReplicationError):
                consistency.wait_for_level(at_least_level(index, CLUSTER_PAGE_TIMEOUT_S))
        else:
            consistency.wait_for_level(at_least_level(index, self.wait_s_max))

    def unavailable(self, error: ReplicationError) -> HttpResponse:
        """Return the 503 response that is sent if this machine does not catch up in time."""
        return HttpResponse(
            "This server has not caught up with your latest changes yet, so your request was not "
            "processed. Please try again in a moment.\n",
            status=503,
            content_type="text/plain; charset=utf-8",
            headers={"Retry-After": "1", "Cache-Control": "no-store"},
        )

    # -- response handling ----------------------------------------------------------------------

    def _add_token(
        self,
        request: HttpRequest,
        response: HttpResponseBase,
        request_positions: Positions,
        writes: dict[str, int],
    ) -> None:
        """Add a token to the response that combines the request's token with any new writes."""
        positions = self._updated_positions(request_positions, writes)
        if not positions:
            return
        items = [(cluster_id, group, index) for (cluster_id, group), index in positions.items()]
        token = signing.dumps(items, salt=SALT, compress=len(items) > 1)
        response.headers[self.header] = token
        if self.cookie_name is not None:
            response.set_cookie(
                self.cookie_name,
                token,
                max_age=self.max_age_s,
                domain=settings.SESSION_COOKIE_DOMAIN,
                path=settings.SESSION_COOKIE_PATH,
                secure=request.is_secure() or settings.SESSION_COOKIE_SECURE,
                httponly=True,
                samesite="Lax",
            )

    def _updated_positions(self, request_positions: Positions, writes: dict[str, int]) -> Positions:
        """Advance the positions to cover the request's writes, and its reads if `always` is set."""
        positions = dict(request_positions)
        for alias in replicated_aliases():
            includes_reads = self.always and connections[alias].connection is not None
            if alias in writes or includes_reads:
                log_id, applied_index = _local_position(alias)
                read_index = applied_index if self.always else 0
                positions[log_id] = max(positions.get(log_id, 0), writes.get(alias, 0), read_index)
        return positions


@lru_cache(maxsize=VERIFIED_TOKENS_MAX)
def _verify(token: str, key: str, *fallback_keys: str) -> Positions:
    """Return the positions in a token, or raise an exception if the token is invalid.

    A browser sends the same token with every request for several minutes, and verifying it takes
    about 3% of a simple page's CPU time. The keys are arguments so that a cached token stops being
    valid when its key is withdrawn.
    """
    items = signing.loads(token, key=key, salt=SALT, fallback_keys=list(fallback_keys))
    return {
        (str(cluster_id), str(group)): at_least_level(index).index
        for cluster_id, group, index in items
    }


def _local_position(alias: str) -> tuple[tuple[str, str], int]:
    """Return `((cluster id in hex, group name), applied index)` for a local database."""
    connection = connections[alias]
    connection.ensure_connection()
    try:
        # Use the raw connection to bypass Django's query log and execute wrappers.
        rows = connection.connection.rows(STATE_SQL)
    except sqlite3.Error:
        rows = []  # The raftnode has not created the system tables yet.
    cluster_id, applied_index = rows[0] if rows else (b"", 0)
    cluster_id = cluster_id or b""
    if is_shard(alias):
        cluster_id = cluster_id[:SHARD_ID_BYTES]
    return (cluster_id.hex(), group_of(alias)), int(applied_index)
