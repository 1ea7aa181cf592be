"""Authenticates peers by their signatures, monitoring by its token, and people as users of the
Django project.
"""

from __future__ import annotations

from dataclasses import dataclass
from hmac import compare_digest
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from rest_framework.authentication import (
    BaseAuthentication,
    BasicAuthentication,
    get_authorization_header,
)
from rest_framework.exceptions import AuthenticationFailed, Throttled

from raftdjango.api.errors import RequestRefused, unknown_group
from raftdjango.node.link.http.served import REQUEST_KEY
from raftdjango.node.link.signing import SCHEME, SignatureRefused

if TYPE_CHECKING:
    from django.http import HttpRequest
    from rest_framework.request import Request

    from raftdjango.node.link.http.served import ServedGroup, ServedSource, Server, Signing
    from raftdjango.node.link.signing import Envelope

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


def find_group(request: HttpRequest, name: str) -> ServedGroup:
    """Return the named group of the node that serves the request, or raise a 404 or 503 error."""
    node = request.META[REQUEST_KEY].node
    if (group := node.groups.get(name)) is not None:
        return group  # type: ignore[no-any-return]
    if (standby := node.standbys.get(name)) is not None:
        # Only what is wrong: what it waits for would quote this answer of other damaged nodes.
        detail = f"It is being healed, since {standby.repair.need.why}."
        raise RequestRefused(HTTPStatus.SERVICE_UNAVAILABLE, "healing", detail)
    if node.why_starting():
        raise RequestRefused(HTTPStatus.SERVICE_UNAVAILABLE, "starting", "It is joining a cluster.")
    if name in node.replicas:
        detail = f"{node.settings.node_id} is a replica, and only members answer this."
        raise RequestRefused(HTTPStatus.CONFLICT, "replica", detail)
    raise unknown_group(name, [*node.groups, *node.replicas])


def find_source(request: HttpRequest, name: str) -> ServedSource:
    """Do what `find_group` does, but on a replica too."""
    return request.META[REQUEST_KEY].node.replicas.get(name) or find_group(request, name)


def group_of_request(request: Request) -> ServedGroup:
    """Return the group that the request's path names."""
    return find_group(request._request, request.parser_context["kwargs"]["group"])


def verify(request: HttpRequest, signing: Signing) -> Envelope:
    """Check the request's `Authorization: Raft ...` header against its path and body.

    Return the header's fields, or raise `SignatureRefused`.
    """
    header = request.META.get("HTTP_AUTHORIZATION", "")
    if not header.startswith(SIGNED):
        raise SignatureRefused("unsigned", "Only peers may ask this, signed as 'Raft 1 ...'.")
    return signing.signer.verify_request(request.method or "", request.path, header, request.body)


class PeerAuthentication(BaseAuthentication):
    """Authenticates a peer by its signature."""

    def authenticate(self, request: Request) -> tuple[PeerUser, Envelope] | None:
        """Return the peer, or None for an unsigned request. A bad signature raises
        `SignatureRefused`.
        """
        http_request = request._request
        if not http_request.META.get("HTTP_AUTHORIZATION", "").startswith(SIGNED):
            return None
        envelope = verify(http_request, group_of_request(request).transport)
        return PeerUser(envelope.sender.node_id), envelope

    def authenticate_header(self, request: Request) -> str:
        """Return the `WWW-Authenticate` header of a 401 response."""
        return SCHEME


class StaffAuthentication(BasicAuthentication):
    """HTTP basic authentication against the project's own users, or the token for monitoring."""

    www_authenticate_realm = "raftdjango"

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return the user. Without credentials that is None, not an anonymous user."""
        server: Server = request.META[REQUEST_KEY]
        scheme, _, given = get_authorization_header(request).partition(b" ")
        if scheme.lower() != b"bearer":
            return super().authenticate(request) or (None, None)
        token = server.node.settings.monitoring_token
        # The token is too long to guess, so others' wrong logins need not lock monitoring out.
        if token and compare_digest(given.strip(), token.encode()):
            return Monitor(), None
        _check_limit(request)
        server.wrong_logins.add(request.META["REMOTE_ADDR"], "a wrong token")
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
            request.META[REQUEST_KEY].wrong_logins.add(request.META["REMOTE_ADDR"], what)
            raise


def _check_limit(request: Request) -> None:
    if wait_s := request.META[REQUEST_KEY].wrong_logins.wait_s(request.META["REMOTE_ADDR"]):
        raise Throttled(wait_s, "Too many wrong logins have come from this address.")


class StaffOrPeerAuthentication(StaffAuthentication):
    """Authenticates a peer by its signature, or else a user by a password."""

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return the peer or the user. A bad signature raises `SignatureRefused`."""
        return PeerAuthentication().authenticate(request) or super().authenticate(request)
