"""Authenticates peers by their signatures, and people as users of the Django project."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from rest_framework.authentication import BaseAuthentication, BasicAuthentication

from raftdjango.api.errors import unknown_group
from raftdjango.node.http.served import REQUEST_KEY
from raftdjango.node.transport.signing import SCHEME, SignatureRefused

if TYPE_CHECKING:
    from django.http import HttpRequest
    from rest_framework.request import Request

    from raftdjango.node.http.served import ServedGroup
    from raftdjango.node.transport.signing import Envelope
    from raftdjango.node.transport.transport import Transport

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


def find_group(request: HttpRequest, name: str) -> ServedGroup:
    """Return the named group of the node that serves the request, or raise a 404 error."""
    groups = request.META[REQUEST_KEY].node.groups
    try:
        return groups[name]  # type: ignore[no-any-return]
    except KeyError:
        raise unknown_group(name, list(groups)) from None


def group_of_request(request: Request) -> ServedGroup:
    """Return the group that the request's path names."""
    return find_group(request._request, request.parser_context["kwargs"]["group"])


def verify(request: HttpRequest, transport: Transport) -> Envelope:
    """Check the request's `Authorization: Raft ...` header against its path and body.

    Return the header's fields, or raise `SignatureRefused`.
    """
    header = request.META.get("HTTP_AUTHORIZATION", "")
    if not header.startswith(SIGNED):
        raise SignatureRefused("unsigned", "Only peers may ask this, signed as 'Raft 1 ...'.")
    return transport.signer.verify_request(request.method or "", request.path, header, request.body)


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
    """HTTP basic authentication against the project's own users."""

    www_authenticate_realm = "raftdjango"

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return the user. Without credentials that is None, not an anonymous user."""
        return super().authenticate(request) or (None, None)


class StaffOrPeerAuthentication(StaffAuthentication):
    """Authenticates a peer by its signature, or else a user by a password."""

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return the peer or the user. A bad signature raises `SignatureRefused`."""
        return PeerAuthentication().authenticate(request) or super().authenticate(request)
