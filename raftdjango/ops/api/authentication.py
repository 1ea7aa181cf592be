"""Authentication and access control for the raftnode's HTTP endpoints.

Peers sign their requests, monitoring clients send a bearer token, and operators log in with their
user account in the Django project, which a child process checks (see `login_process.py`).
"""

from __future__ import annotations

from dataclasses import dataclass
from hmac import compare_digest
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, cast

from rest_framework.authentication import BasicAuthentication, get_authorization_header
from rest_framework.exceptions import AuthenticationFailed, NotAuthenticated, Throttled
from rest_framework.permissions import BasePermission

from raftdjango.node.errors import MustJoin
from raftdjango.node.link.http.login_process import Login, Outcome
from raftdjango.node.link.http.server import REQUEST_KEY
from raftdjango.node.link.http.staff_logins import LoginsBusy
from raftdjango.node.link.signing import SCHEME, InvalidSignature
from raftdjango.node.problems import with_reason
from raftdjango.ops.api.errors import DatabaseClosed, RequestRejected, unknown_group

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

SIGNATURE_PREFIX = f"{SCHEME} "
MONITORING_ADVICE = "The MONITORING_TOKEN works without this check."


@dataclass(frozen=True, slots=True)
class PeerUser:
    """The `request.user` of a request that was signed by a peer."""

    node_id: str
    is_authenticated = True

    def __str__(self) -> str:
        return f"node {self.node_id}"


class Monitor:
    """The `request.user` of a request that was authenticated with the `MONITORING_TOKEN`."""

    is_authenticated = True


@dataclass(frozen=True, slots=True)
class ProjectUser:
    """The `request.user` of a request with the password of an active user of the project."""

    is_staff: bool
    is_authenticated = True


def node_of(request: HttpRequest) -> RaftNode | ReplicaNode:
    """Return the node that is handling a request."""
    return request.META[REQUEST_KEY].node  # type: ignore[no-any-return]


def find_served(request: HttpRequest, name: str) -> Group | Replica:
    """Return the named group on a member or a replica.

    Raise `RequestRejected` with status 404 if the group does not exist, or 503 if it is closed.
    """
    groups = node_of(request).groups
    life_cycle = groups.get(name)
    if life_cycle is None:
        raise unknown_group(name, list(groups))
    served = life_cycle.served
    if served is None:
        if isinstance(life_cycle.context.snapshot_needed, MustJoin):
            detail = "The node is joining a cluster."
            raise RequestRejected(HTTPStatus.SERVICE_UNAVAILABLE, "starting", detail)
        if life_cycle.context.process.stop.is_set():
            detail = "The raftnode is stopping."
            raise RequestRejected(HTTPStatus.SERVICE_UNAVAILABLE, "stopping", detail)
        # Omit `wait_reason` because it quotes other nodes' error responses. If several nodes were
        # closed, they would quote each other recursively.
        detail = with_reason("The database is temporarily closed.", life_cycle.closed_reason)
        raise DatabaseClosed(detail, life_cycle.closed_finding)
    return served


def find_group(request: HttpRequest, name: str) -> Group:
    """Return the named group as `find_served` does, but reject the request on a replica."""
    served = find_served(request, name)
    node = node_of(request)
    if node.kind == "replica":
        detail = f"{node.settings.node_id} is a replica. Only members can handle this request."
        raise RequestRejected(HTTPStatus.CONFLICT, "replica", detail)
    return cast("Group", served)


def verify(request: HttpRequest, signing: Transport | Source) -> Envelope:
    """Verify the request's `Authorization: Raft ...` header against its path and body.

    Return the fields of the header, or raise `InvalidSignature`. This function must be called on
    the event loop.
    """
    header = request.META.get("HTTP_AUTHORIZATION", "")
    if not header.startswith(SIGNATURE_PREFIX):
        raise InvalidSignature(
            "unsigned",
            "This endpoint requires a request signed by a peer ('Authorization: Raft 1 ...').",
        )
    return signing.signer.verify_request(request.method or "", request.path, header, request.body)


class StaffAuthentication(BasicAuthentication):
    """Authenticates users by HTTP Basic authentication and monitoring clients by bearer token."""

    www_authenticate_realm = "raftdjango"

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return `(user, auth)`. Without credentials, the user is None rather than anonymous."""
        server: HttpServer = request.META[REQUEST_KEY]
        scheme, _, credentials = get_authorization_header(request).partition(b" ")
        if scheme.lower() != b"bearer":
            return super().authenticate(request) or (None, None)
        token = server.settings.monitoring_token
        # Accept the correct token even if the address is rate limited, so that failed logins by
        # other clients cannot block monitoring. The token is too long to be guessed.
        if token and compare_digest(credentials.strip(), token.encode()):
            return Monitor(), None
        _check_rate_limit(request)
        server.failed_logins.add(request.META["REMOTE_ADDR"], "an incorrect token")
        raise AuthenticationFailed(
            "The token does not match the node's RAFTDJANGO['MONITORING_TOKEN']."
        )

    def authenticate_credentials(
        self, userid: str, password: str, request: Request | None = None
    ) -> tuple[Any, None]:
        """Check a password, unless the client has made too many failed login attempts."""
        assert request is not None
        _check_rate_limit(request)
        server: HttpServer = request.META[REQUEST_KEY]
        meta = {
            name: value
            for name, value in request.META.items()
            if isinstance(value, str) and name != "HTTP_AUTHORIZATION"
        }
        try:
            outcome = server.staff_logins.check(Login(userid, password, meta))
        except LoginsBusy:
            detail = f"This node is checking other logins. Try again later. {MONITORING_ADVICE}"
            raise RequestRejected(HTTPStatus.SERVICE_UNAVAILABLE, "busy", detail) from None
        if outcome is None:
            detail = f"The login could not be checked. See the node's log. {MONITORING_ADVICE}"
            raise RequestRejected(HTTPStatus.SERVICE_UNAVAILABLE, "error", detail)
        if outcome is Outcome.REJECTED:
            attempt = f"an incorrect password for {userid[:150]!r}"
            server.failed_logins.add(request.META["REMOTE_ADDR"], attempt)
            raise AuthenticationFailed("Invalid username/password.")
        return ProjectUser(is_staff=outcome is Outcome.STAFF), None


def _check_rate_limit(request: Request) -> None:
    if wait_s := request.META[REQUEST_KEY].failed_logins.wait_s(request.META["REMOTE_ADDR"]):
        raise Throttled(wait_s, "Too many failed login attempts from this address.")


class StaffOrPeerAuthentication(StaffAuthentication):
    """Authenticates signed requests from peers, and falls back to `StaffAuthentication`."""

    def authenticate(self, request: Request) -> tuple[Any, Any]:
        """Return `(user, auth)`. Raise `InvalidSignature` if a request's signature is invalid."""
        http_request = request._request
        if not http_request.META.get("HTTP_AUTHORIZATION", "").startswith(SIGNATURE_PREFIX):
            return super().authenticate(request)
        server: HttpServer = http_request.META[REQUEST_KEY]
        group = find_group(http_request, request.parser_context["kwargs"]["group"])
        envelope = server.on_loop(lambda: verify(http_request, group.state.transport))
        return PeerUser(envelope.sender.node_id), envelope


class IsStaffOrPeer(BasePermission):
    """Allows peers, monitoring clients and staff users, or any client if the node has no secret.

    A node without a secret listens only on the loopback interface, and its `messages` endpoint
    already trusts every local client. Requiring a password for reads would add no protection, and
    would force developers to create a user before they could view the status.
    """

    message = (
        "This endpoint is available only to staff users, peer nodes and clients that provide the "
        "MONITORING_TOKEN."
    )

    def has_permission(self, request: Request, view: Any) -> bool:
        """Return whether the client may read the node's status."""
        if not request.META[REQUEST_KEY].settings.secret:
            return True
        user = request.user
        if user is None:
            raise NotAuthenticated(self.message)
        return isinstance(user, PeerUser | Monitor) or bool(user.is_staff)
