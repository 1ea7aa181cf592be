"""Lets users see their own writes, whichever machine gets their next request.

The response to a request that wrote carries the log index of its last write as a signed token: in a
cookie for browsers, and in a header for other clients. A request that brings the token back waits
until this machine's database has applied that entry, which it nearly always has already. A token of
another cluster, or without a valid signature, is ignored.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core import signing
from django.db import connections
from django.http import HttpResponse

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.client.consistency_levels import at_least_level
from raftdjango.client.own_writes import recording
from raftdjango.conf import group_of, is_shard, replicated_aliases
from raftdjango.consistency.cluster_page import is_for_cluster_page
from raftdjango.exceptions import ReplicationError
from raftdjango.middleware.base import Middleware

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django.http.response import HttpResponseBase

    Positions = dict[tuple[str, str], int]
    """Log indexes by their source, which is a pair of cluster id and group."""

SALT = "raftdjango.middleware.ReadYourWritesMiddleware"
TOKEN_LENGTH_MAX = 4096
SHARD_ID_BYTES = 3
"""A token has only so much of a shard's cluster id: proxies allow 4 KiB for all headers."""
CLUSTER_PAGE_WAIT_S = 0.25
STATE_SQL = "SELECT cluster_id, applied_index FROM main.raftdjango_state"


class ReadYourWritesMiddleware(Middleware):
    """Makes a request wait until this machine shows the client's earlier writes.

    Put it first in `MIDDLEWARE`, so that all reads come after it. Subclass it to change its
    attributes.
    """

    header: ClassVar[str] = "Raft-Position"
    cookie_name: ClassVar[str | None] = "raft_position"
    """With None, the token travels only in the header."""
    max_age_s: ClassVar[int] = 600
    """The lifetime of the cookie, by the browser's clock. The server does not check a token's age:
    the clocks of machines may differ, and an old index costs no wait.
    """
    wait_s_max: ClassVar[float] = 3.0
    """How long a request waits for this machine to catch up before it gets a 503 response."""
    always: ClassVar[bool] = False
    """Whether requests that only read get a token too. Then no user ever sees an older state on
    another machine, at the cost of a query and a cookie for each response.
    """

    def __call__(self, request: HttpRequest) -> Any:
        """Wait for the indexes in the request's token, get the response, and add a new token."""
        if self._async:
            return self._call_async(request)
        seen: Positions = {}
        if requested := self._requested_positions(request):
            try:
                seen = self._catch_up(request, requested)
            except ReplicationError as error:
                return self.unavailable(error)
        with recording() as written:
            response = self.get_response(request)
        if written or self.always:
            self._add_token(request, response, seen, written)
        return response

    async def _call_async(self, request: HttpRequest) -> HttpResponseBase:
        seen: Positions = {}
        if requested := self._requested_positions(request):
            try:
                seen = await sync_to_async(self._catch_up)(request, requested)
            except ReplicationError as error:
                return self.unavailable(error)
        with recording() as written:
            response: HttpResponseBase = await self.get_response(request)
        if written or self.always:
            await sync_to_async(self._add_token)(request, response, seen, written)
        return response

    # -- the request ----------------------------------------------------------------------------

    def _requested_positions(self, request: HttpRequest) -> Positions:
        """Return the highest index for each source, of those in the request's header and cookie."""
        tokens = [request.headers.get(self.header, "")]
        if self.cookie_name is not None:
            tokens.append(request.COOKIES.get(self.cookie_name, ""))
        requested: Positions = {}
        for token in tokens:
            for source, index in self._parse_token(token).items():
                requested[source] = max(index, requested.get(source, 0))
        return requested

    def _parse_token(self, token: str) -> Positions:
        if not token or len(token) > TOKEN_LENGTH_MAX:
            return {}
        try:
            items = signing.loads(token, salt=SALT)
            return {
                (str(cluster), str(group)): at_least_level(index).index
                for cluster, group, index in items
            }
        except (signing.BadSignature, ValueError, TypeError):
            return {}

    def _catch_up(self, request: HttpRequest, requested: Positions) -> Positions:
        """Wait until the local databases have applied this cluster's indexes, and return those."""
        seen: Positions = {}
        groups = {group for _, group in requested}
        for alias in [each for each in replicated_aliases() if group_of(each) in groups]:
            source, applied_index = _local_position(alias)
            index = requested.get(source, 0)
            if index > applied_index:
                consistency = replication_of(connections[alias]).consistency
                if is_for_cluster_page(request):  # It has to show why this machine is behind.
                    with suppress(ReplicationError):
                        consistency.wait_for_level(at_least_level(index, CLUSTER_PAGE_WAIT_S))
                else:
                    consistency.wait_for_level(at_least_level(index, self.wait_s_max))
            if index:
                seen[source] = index
        return seen

    def unavailable(self, error: ReplicationError) -> HttpResponse:
        """Return the response for a request if this machine has not caught up in time."""
        return HttpResponse(
            "This machine does not show your last change yet. Nothing was done; try again in a "
            "moment.\n",
            status=503,
            content_type="text/plain; charset=utf-8",
            headers={"Retry-After": "1", "Cache-Control": "no-store"},
        )

    # -- the response ---------------------------------------------------------------------------

    def _add_token(
        self,
        request: HttpRequest,
        response: HttpResponseBase,
        seen: Positions,
        written: dict[str, int],
    ) -> None:
        """Add a token with the indexes that the request brought or wrote to the response."""
        positions = dict(seen)
        for alias in replicated_aliases():
            opened = self.always and connections[alias].connection is not None
            if alias in written or opened:
                source, applied_index = _local_position(alias)
                read_index = applied_index if self.always else 0
                positions[source] = max(positions.get(source, 0), written.get(alias, 0), read_index)
        if not positions:
            return
        items = [(*source, index) for source, index in positions.items()]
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


def _local_position(alias: str) -> tuple[tuple[str, str], int]:
    """Return a local database's source (hexadecimal cluster id, group) and its applied index."""
    connection = connections[alias]
    connection.ensure_connection()
    try:
        # The raw connection bypasses the query log and execute wrappers.
        rows = connection.connection.rows(STATE_SQL)
    except sqlite3.Error:
        rows = []  # The raftnode has not created the system tables yet.
    cluster, applied_index = rows[0] if rows else (b"", 0)
    cluster = (cluster or b"")[: SHARD_ID_BYTES if is_shard(alias) else None]
    return (cluster.hex(), group_of(alias)), int(applied_index)
