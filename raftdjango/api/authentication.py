"""Authenticates peers by their signatures, monitoring by its token, and people as users of the
Django project.
"""

from __future__ import annotations

from dataclasses import dataclass
from hmac import compare_digest
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, cast

from rest_framework.authentication import BasicAuthentication, get_authorization_header
from rest_framework.exceptions import AuthenticationFailed, Throttled

from raftdjango.api.errors import RequestRejected, unknown_group
from raftdjango.node.errors import MustJoin
from raftdjango.node.link.http.server import REQUEST_KEY
from raftdjango.node.link.signing import SCHEME, InvalidSignature
from raftdjango.node.problems import with_reason

if TYPE_CHECKING:
    from django.http import HttpRequest
    from rest_framework.request import Request

    from raftdjango.node.group import Group
    from raftdjango.node.link.http.server import HttpServer
    from raftdjango.node.link.signing import Envelope
    from raftdjango.node.link.transport import Transport
    from raftdjango.node.member import RaftNode
    from raftdjango.node.replica.life_cycle import Replica
    from raftdjango.node.replica.node import ReplicaNode
    from raftdjango.node.replica.source import Source

SIGNED = f"{SCHEME} "


@dataclass(frozen=True, slots=True)
class PeerUser:
    """The `request.user` of a request that a peer has signed."""

    node_id: str
    is_authenticated = True
    is_active = True
    is_staff = False

    def __str__(self) -> str:
        return f"node {self.node_id}"


class Monitor:
    """The `request.user` of a request with the `MONITORING_TOKEN`."""

    is_authenticated = True


def node_of(request: HttpRequest) -> RaftNode | ReplicaNode:
    """Return the node that serves a request."""
    return request.META[REQUEST_KEY].node  # type: ignore[no-any-return]


def find_served(request: HttpRequest, name: str) -> Group | Replica:
    """Return the named group of a member or a replica, or raise a 404 or 503 error."""
    groups = node_of(request).groups
    if (found := groups.get(name)) is None:
        raise unknown_group(name, list(groups))
    if (served := found.served) is None:
        if isinstance(found.context.snapshot_needed, MustJoin):
            detail = "It is joining a cluster."
            raise RequestRejected(HTTPStatus.SERVICE_UNAVAILABLE, "starting", detail)
        if found.context.process.stop.is_set():
            detail = "The raftnode is stopping."
            raise RequestRejected(HTTPStatus.SERVICE_UNAVAILABLE, "stopping", detail)
        # Only what is wrong: what it waits for would quote this answer of other damaged nodes.
        detail = with_reason("The database is temporarily closed.", found.closed_reason)
        raise RequestRejected(HTTPStatus.SERVICE_UNAVAILABLE, "healing", detail)
    return served


def find_group(request: HttpRequest, name: str) -> Group:
    """Do what `find_served` does, for a question that only members answer."""
    served, node = find_served(request, name), node_of(request)
    if node.kind == "replica":
        detail = f"{node.settings.node_id} is a replica, and only members answer this."
        raise RequestRejected(HTTPStatus.CONFLICT, "replica", detail)
    return cast("Group", served)


def verify(request: HttpRequest, signing: Transport | Source) -> Envelope:
    """Check the request's `Authorization: Raft ...` header against its path and body.

    Return the header's fields, or raise `InvalidSignature`. Only the event loop may call this.
    """
    header = request.META.get("HTTP_AUTHORIZATION", "")
    if not header.startswith(SIGNED):
        raise InvalidSignature("unsigned", "Only peers may ask this, signed as 'Raft 1 ...'.")
    return signing.signer.verify_request(request.method or "", request.path, header, request.body)


class StaffAuthentication(BasicAuthentication):
    """HTTP basic authentication against the project's own users, or the token for monitoring."""

    www_authenticate_realm = "raftdjango"

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return the user. Without credentials that is None, not an anonymous user."""
        server: HttpServer = request.META[REQUEST_KEY]
        scheme, _, given = get_authorization_header(request).partition(b" ")
        if scheme.lower() != b"bearer":
            return super().authenticate(request) or (None, None)
        token = server.settings.monitoring_token
        # The token is too long to guess, so others' wrong logins need not lock monitoring out.
        if token and compare_digest(given.strip(), token.encode()):
            return Monitor(), None
        _check_limit(request)
        server.failed_logins.add(request.META["REMOTE_ADDR"], "a wrong token")
        raise AuthenticationFailed("This is not the node's RAFTDJANGO['MONITORING_TOKEN'].")

    def authenticate_credentials(
        self, userid: str, password: str, request: Request | None = None
    ) -> tuple[Any, None]:
        """Check a password, unless the client has sent too many wrong ones."""
        assert request is not None
        _check_limit(request)
        try:
            return super().authenticate_credentials(userid, password, request)
        except AuthenticationFailed:
            what = f"a wrong password for {userid[:150]!r}"
            request.META[REQUEST_KEY].failed_logins.add(request.META["REMOTE_ADDR"], what)
            raise


def _check_limit(request: Request) -> None:
    if wait_s := request.META[REQUEST_KEY].failed_logins.wait_s(request.META["REMOTE_ADDR"]):
        raise Throttled(wait_s, "Too many wrong logins have come from this address.")


class StaffOrPeerAuthentication(StaffAuthentication):
    """Authenticates a peer by its signature, or else a user by a password."""

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return the peer or the user. A bad signature raises `InvalidSignature`."""
        http_request = request._request
        if not http_request.META.get("HTTP_AUTHORIZATION", "").startswith(SIGNED):
            return super().authenticate(request)
        server: HttpServer = http_request.META[REQUEST_KEY]
        group = find_group(http_request, request.parser_context["kwargs"]["group"])
        envelope = server.on_loop(lambda: verify(http_request, group.state.transport))
        return PeerUser(envelope.sender.node_id), envelope
