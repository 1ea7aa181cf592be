"""The endpoints that a raftnode's own HTTP server serves under `/raft/v1/`.

Views run in threads, and call `Server.on_loop` for anything that the event loop owns. The project's
middleware, sessions and `REST_FRAMEWORK` settings do not apply.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError
from rest_framework.exceptions import MethodNotAllowed, UnsupportedMediaType
from rest_framework.response import Response
from rest_framework.views import APIView

from raftcore.errors import Malformed
from raftdjango.api import metrics
from raftdjango.api.authentication import (
    StaffAuthentication,
    StaffOrPeerAuthentication,
    find_group,
    find_served,
    node_of,
    verify,
)
from raftdjango.api.errors import RequestRejected, error_body, error_response
from raftdjango.api.negotiation import SingleFormatNegotiation
from raftdjango.api.permissions import IsStaffOrPeer
from raftdjango.api.renderers import BatchRenderer, PlainJSONRenderer, TextRenderer
from raftdjango.consistency import local
from raftdjango.entries import member_name
from raftdjango.node.link.client import CONTENT_TYPE, NO_STREAM, PROCESS_HEADER, PROTOCOL
from raftdjango.node.link.http.server import REQUEST_KEY, Switching
from raftdjango.node.link.roster import PeerRejected
from raftdjango.node.link.signing import RESPONSE_HEADER, SCHEME, StaleBoot
from raftdjango.ops.health.queues import queues_by_group
from raftdjango.wire.peer_pb2 import Batch

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from django.http import HttpRequest, HttpResponseBase
    from rest_framework.authentication import BaseAuthentication
    from rest_framework.permissions import BasePermission
    from rest_framework.renderers import BaseRenderer
    from rest_framework.request import Request

    from raftdjango.node.group import Group
    from raftdjango.node.link.http.server import HttpServer
    from raftdjango.node.link.signing import Envelope
    from raftdjango.node.link.transport import Transport
    from raftdjango.node.replica.source import Source
    from raftdjango.wire.status import Status


class EndpointView(APIView):
    """The base of all endpoints. Each has one format, and reports errors as JSON."""

    authentication_classes: Sequence[type[BaseAuthentication]] = ()
    permission_classes: Sequence[type[BasePermission]] = ()
    parser_classes = ()
    renderer_classes: Sequence[type[BaseRenderer]] = (PlainJSONRenderer,)
    throttle_classes = ()
    content_negotiation_class = SingleFormatNegotiation
    versioning_class = None
    metadata_class = None

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Read locally, so that an operator can log in while the cluster has no majority."""
        with local():
            return super().dispatch(request, *args, **kwargs)

    def perform_authentication(self, request: Request) -> None:
        """Authenticate only on protected endpoints, so that DRF creates no anonymous user."""
        if self.authentication_classes:
            super().perform_authentication(request)

    def handle_exception(self, exc: Exception) -> Response:
        """Turn any exception into a JSON error response."""
        response = error_response(exc, challenge=self.get_authenticate_header(self.request))
        response.exception = True
        if isinstance(exc, MethodNotAllowed):
            response["Allow"] = ", ".join(self.allowed_methods)
        return response

    @property
    def default_response_headers(self) -> dict[str, str]:
        """Omit DRF's `Allow` header, so that only authorized clients learn the allowed methods."""
        return {}

    @property
    def server(self) -> HttpServer:
        """The HTTP server that received this request."""
        return self.request.META[REQUEST_KEY]  # type: ignore[no-any-return]

    def status_by_group(self) -> dict[str, Status]:
        """Return the status of each group of this node."""
        groups = node_of(self.request._request).groups
        return self.server.on_loop(lambda: {name: each.status() for name, each in groups.items()})


def _sign(response: Response, transport: Transport | Source, envelope: Envelope, path: str) -> None:
    def sign(rendered: Response) -> None:
        rendered.headers[RESPONSE_HEADER] = transport.signer.sign_response(
            rendered.status_code,
            path,
            rendered.content,
            request=envelope,
            sender=transport.identity,
        )

    response.add_post_render_callback(sign)


def _check_upgrade(request: Request) -> None:
    if request.headers.get("Upgrade") != PROTOCOL:
        detail = "Something between the nodes has taken the header 'Upgrade' away."
        raise RequestRejected(HTTPStatus.UPGRADE_REQUIRED, NO_STREAM, detail)


class SignedView(EndpointView):
    """The base of the endpoints for peers. Both the request and the response are signed."""

    http_method_names = ["post"]
    renderer_classes = (BatchRenderer,)
    group: Group | None = None
    envelope: Envelope | None = None
    """The fields of the request's signature. They are set once the signature is verified."""

    def verified_batch(self, request: Request, transport: Transport) -> tuple[Envelope, Batch]:
        """Verify that a peer has signed the request, and return the signature's fields and the body."""
        http_request = request._request
        if request.content_type != CONTENT_TYPE:
            raise UnsupportedMediaType(request.content_type)
        # From here on a refusal is signed too. A removed member ignores one that is unsigned.
        self.envelope = self.server.on_loop(lambda: verify(http_request, transport))
        try:
            batch = Batch.FromString(http_request.body)
        except DecodeError as error:
            raise Malformed(str(error)) from error
        # The body may be large, and reference cycles keep the request alive for long.
        http_request._body = b""
        return self.envelope, batch

    def get_authenticate_header(self, request: Request) -> str:
        """Return the `WWW-Authenticate` header of a 401 response."""
        return SCHEME

    def handle_exception(self, exc: Exception) -> Response:
        """Name the leader in the error response, and sign it if the request was signed."""
        response = super().handle_exception(exc)
        if (group := self.group) is not None:
            state = group.state
            response.data["leader"] = member_name(state.leader or "") or None
            if isinstance(exc, PeerRejected):
                response.data["applied_index"] = state.applied_index
                response.data["terms"] = state.history.SerializeToString().hex()
            envelope = exc.envelope if isinstance(exc, StaleBoot) else self.envelope
            if envelope is not None:
                _sign(response, state.transport, envelope, self.request._request.path)
        return response


class StreamView(SignedView):
    """`POST <group>/messages/<lane>`: a peer asks to upgrade this connection to a stream."""

    def post(self, request: Request, group: str, lane: str) -> Response:
        """Respond with status 101, and hand the connection to the transport."""
        self.group = find_group(request._request, group)
        transport = self.group.state.transport
        envelope, batch = self.verified_batch(request, transport)
        self.server.on_loop(lambda: transport.admit_stream(envelope.sender, batch, envelope.boot))
        _check_upgrade(request)
        response = Switching(PROTOCOL, lambda writer: transport.open(envelope, lane, writer))
        _sign(response, transport, envelope, request._request.path)
        return response


class EntriesView(SignedView):
    """`POST <group>/entries`: a replica asks a member or another replica for a stream."""

    def post(self, request: Request, group: str) -> Response:
        """Respond with status 101, and hand the connection to the group's `Source`."""
        source, http_request = find_served(request._request, group).source, request._request
        envelope = None
        try:
            envelope = signed = self.server.on_loop(lambda: verify(http_request, source))
            _check_upgrade(request)
            response: Response = Switching(PROTOCOL, lambda writer: source.accept(signed, writer))
        except StaleBoot as stale:
            envelope, response = stale.envelope, self.handle_exception(stale)
        except RequestRejected as refusal:
            response = self.handle_exception(refusal)
        assert envelope is not None
        _sign(response, source, envelope, http_request.path)
        return response


class CallView(SignedView):
    """`POST <group>/<route>`: one of the calls in `node/link/calls.py`.

    The route `messages` also takes the batches of a peer that has no stream.
    """

    def post(self, request: Request, group: str, route: str) -> Response:
        """Respond with the answer. Replies to a batch go out in requests of their own."""
        self.group = find_group(request._request, group)
        state = self.group.state
        envelope, batch = self.verified_batch(request, state.transport)
        answer = self.server.run_on_loop(
            state.transport.handle_request(state.handlers, route, envelope.sender, batch)
        )
        response = Response(answer.SerializeToString())
        _sign(response, state.transport, envelope, request._request.path)
        return response


class StatusView(EndpointView):
    """`GET <group>/status`: the node's role, term, leader and indexes, and each member's lag."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffOrPeerAuthentication,)
    permission_classes = (IsStaffOrPeer,)

    def get(self, request: Request, group: str) -> Response:
        """Respond with the status that `raftctl status --json` prints."""
        return Response(self.server.on_loop(find_served(request._request, group).status))


class MetricsView(EndpointView):
    """`GET metrics`: the status of every group for Prometheus."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffAuthentication,)
    permission_classes = (IsStaffOrPeer,)
    renderer_classes = (TextRenderer,)

    def get(self, request: Request) -> Response:
        """Respond in Prometheus' text format 0.0.4."""
        deprecated = request.query_params.get("deprecated") != "no"
        groups = self.status_by_group()
        text = metrics.exposition(groups, deprecated=deprecated)
        ready = [group for group, status in groups.items() if status.get("ready")]
        text += metrics.of_queues(queues_by_group(ready))
        if (certificate := self.server.certificate) is not None:
            self.server.on_loop(certificate.context)  # This reads a renewed certificate.
            text += metrics.of_certificate(certificate.validity().seconds_left())
        return Response(text.encode())


class HealthView(EndpointView):
    """The base of the health checks. Anyone may ask, because load balancers have no password."""

    http_method_names = ["get", "head", "options"]
    get: Callable[..., Response]

    def options(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Response:
        """Respond as to GET, because HAProxy checks with OPTIONS by default."""
        return self.get(request)


class LiveView(HealthView):
    """`GET health/live`: whether the process is running."""

    def get(self, request: Request) -> Response:
        """Always respond with 200, because any response shows that the process is running."""
        return Response({"status": "ok"}, headers={PROCESS_HEADER: node_of(request._request).id})


class ReadyView(HealthView):
    """`GET health/ready`: whether this node is in service."""

    condition = "ready"
    """The key of the status that must be true for every group."""

    def get(self, request: Request) -> Response:
        """Respond with 200 and perhaps a warning, or with 503 and the reason."""
        groups = self.status_by_group()
        # A new database waits for the restart of other machines, which may wait for this check.
        served = {name: status for name, status in groups.items() if not status.get("being_added")}
        for name, status in (served or groups).items():
            if not status.get(self.condition):
                detail = f"Group {name!r}: {status.get('not_ready_reason') or 'not ready'}"
                return Response(error_body("not_ready", detail, status.get("leader")), status=503)
        keys = "other_cluster", "disk_low"
        warnings = [
            reason for key in keys for status in groups.values() if (reason := status.get(key))
        ]
        return Response({"status": "ok", **({"warning": warnings[0]} if warnings else {})})


class ReadsView(ReadyView):
    """`GET health/reads`: whether this machine may serve pages that only read."""

    condition = "may_serve_reads"
