"""The endpoints that the raftnode's HTTP server provides under `/raft/v1/`.

Views run in threads, so they must use `HttpServer.on_loop` to access any state that belongs to the
event loop. The project's middleware, sessions and `REST_FRAMEWORK` settings do not apply.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError
from rest_framework.exceptions import MethodNotAllowed, UnsupportedMediaType
from rest_framework.response import Response
from rest_framework.views import APIView

from raftcore.errors import Malformed
from raftdjango.consistency import local
from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import Batch
from raftdjango.formats.wire.status import established_groups
from raftdjango.node.link.client import CONTENT_TYPE, NO_STREAM, PROCESS_HEADER, PROTOCOL
from raftdjango.node.link.http.server import REQUEST_KEY, UpgradeResponse
from raftdjango.node.link.roster import PeerRejected
from raftdjango.node.link.signing import RESPONSE_HEADER, SCHEME, StaleBoot
from raftdjango.node.status.site_checks import reported_problems
from raftdjango.ops.api import metrics
from raftdjango.ops.api.authentication import (
    IsStaffOrPeer,
    StaffAuthentication,
    StaffOrPeerAuthentication,
    find_group,
    find_served,
    node_of,
    verify,
)
from raftdjango.ops.api.errors import RequestRejected, error_body, error_response
from raftdjango.ops.api.renderers import (
    BatchRenderer,
    PlainJSONRenderer,
    SingleFormatNegotiation,
    TextRenderer,
)
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.queues import queues_by_group
from raftdjango.ops.health.site_health import add_problems, to_json
from raftdjango.ops.health.site_view import build_site_view

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from django.http import HttpRequest, HttpResponseBase
    from rest_framework.authentication import BaseAuthentication
    from rest_framework.permissions import BasePermission
    from rest_framework.renderers import BaseRenderer
    from rest_framework.request import Request

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.group import Group
    from raftdjango.node.link.http.server import HttpServer
    from raftdjango.node.link.signing import Envelope
    from raftdjango.node.link.transport import Transport
    from raftdjango.node.replica.source import Source
    from raftdjango.ops.health.site_view import SiteView


class EndpointView(APIView):
    """Base class for all endpoints. Each endpoint has one format and reports errors as JSON."""

    authentication_classes: Sequence[type[BaseAuthentication]] = ()
    permission_classes: Sequence[type[BasePermission]] = ()
    parser_classes = ()
    renderer_classes: Sequence[type[BaseRenderer]] = (PlainJSONRenderer,)
    throttle_classes = ()
    content_negotiation_class = SingleFormatNegotiation
    versioning_class = None
    metadata_class = None

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Use local reads so that the metrics are available even if the cluster has no majority."""
        with local():
            return super().dispatch(request, *args, **kwargs)

    def perform_authentication(self, request: Request) -> None:
        """Skip authentication on public endpoints so that DRF creates no anonymous user."""
        if self.authentication_classes:
            super().perform_authentication(request)

    def handle_exception(self, exc: Exception) -> Response:
        """Convert any exception into a JSON error response."""
        response = error_response(exc, challenge=self.get_authenticate_header(self.request))
        response.exception = True
        if isinstance(exc, MethodNotAllowed):
            response["Allow"] = ", ".join(self.allowed_methods)
        return response

    @property
    def default_response_headers(self) -> dict[str, str]:
        """Omit DRF's `Allow` header so that only authorized clients see the allowed methods."""
        return {}

    @property
    def server(self) -> HttpServer:
        """The HTTP server that received this request."""
        return self.request.META[REQUEST_KEY]  # type: ignore[no-any-return]

    def status_by_group(self) -> dict[str, Status]:
        """Return the status of each group on this node."""
        groups = node_of(self.request._request).groups
        return self.server.on_loop(lambda: {name: group.status() for name, group in groups.items()})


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
        detail = "The 'Upgrade' header is missing. A proxy between the nodes may have removed it."
        raise RequestRejected(HTTPStatus.UPGRADE_REQUIRED, NO_STREAM, detail)


class SignedView(EndpointView):
    """Base class for the endpoints that peers use. Requests and responses are both signed."""

    http_method_names = ["post"]
    renderer_classes = (BatchRenderer,)
    group: Group | None = None
    envelope: Envelope | None = None
    """The fields of the request's signature, or None until the signature has been verified."""

    def verified_batch(self, request: Request, transport: Transport) -> tuple[Envelope, Batch]:
        """Verify the request's signature, and return the signature's fields and the body."""
        http_request = request._request
        if request.content_type != CONTENT_TYPE:
            raise UnsupportedMediaType(request.content_type)
        # Once `envelope` is set, error responses are signed too. This is necessary because a
        # removed member ignores an unsigned rejection.
        self.envelope = self.server.on_loop(lambda: verify(http_request, transport))
        try:
            batch = Batch.FromString(http_request.body)
        except DecodeError as error:
            raise Malformed(str(error)) from error
        # Release the body now. It may be large, and reference cycles keep the request object
        # alive until the garbage collector runs.
        http_request._body = b""
        return self.envelope, batch

    def get_authenticate_header(self, request: Request) -> str:
        """Return the `WWW-Authenticate` header of a 401 response."""
        return SCHEME

    def handle_exception(self, exc: Exception) -> Response:
        """Return an error response that names the leader. Sign it if the request was signed."""
        response = super().handle_exception(exc)
        if (group := self.group) is not None:
            state = group.state
            response.data["leader"] = member_name(state.leader or "") or None
            if isinstance(exc, PeerRejected):
                response.data["is_expected"] = exc.is_expected
                response.data["applied_index"] = state.applied_index
                response.data["terms"] = state.history.SerializeToString().hex()
            envelope = exc.envelope if isinstance(exc, StaleBoot) else self.envelope
            if envelope is not None:
                _sign(response, state.transport, envelope, self.request._request.path)
        return response


class StreamView(SignedView):
    """`POST <group>/messages/<lane>`: upgrade a peer's connection to a message stream."""

    def post(self, request: Request, group: str, lane: str) -> Response:
        """Respond with status 101 and hand the connection over to the transport."""
        self.group = find_group(request._request, group)
        transport = self.group.state.transport
        envelope, batch = self.verified_batch(request, transport)
        self.server.on_loop(lambda: transport.admit_stream(envelope.sender, batch, envelope.boot))
        _check_upgrade(request)
        response = UpgradeResponse(PROTOCOL, lambda writer: transport.open(envelope, lane, writer))
        _sign(response, transport, envelope, request._request.path)
        return response


class EntriesView(SignedView):
    """`POST <group>/entries`: stream entries from this member or replica to a replica."""

    def post(self, request: Request, group: str) -> Response:
        """Respond with status 101 and hand the connection over to the group's `Source`."""
        http_request = request._request
        source = find_served(http_request, group).source
        envelope = None
        try:
            verified = self.server.on_loop(lambda: verify(http_request, source))
            envelope = verified
            _check_upgrade(request)
            response: Response = UpgradeResponse(
                PROTOCOL, lambda writer: source.accept(verified, writer)
            )
        except StaleBoot as error:
            envelope = error.envelope
            response = self.handle_exception(error)
        except RequestRejected as error:
            response = self.handle_exception(error)
        assert envelope is not None
        _sign(response, source, envelope, http_request.path)
        return response


class CallView(SignedView):
    """`POST <group>/<route>`: handle a call defined in `node/link/calls.py`.

    The `messages` route also accepts batches of messages from a peer that has no stream.
    """

    def post(self, request: Request, group: str, route: str) -> Response:
        """Respond with the call's result. Replies to batched messages are sent separately."""
        self.group = find_group(request._request, group)
        state = self.group.state
        envelope, batch = self.verified_batch(request, state.transport)
        result = self.server.run_on_loop(
            state.transport.handle_request(state.handlers, route, envelope.sender, batch)
        )
        response = Response(result.SerializeToString())
        _sign(response, state.transport, envelope, request._request.path)
        return response


class StatusView(EndpointView):
    """`GET <group>/status`: the node's role, term, leader and indexes, and each member's lag."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffOrPeerAuthentication,)
    permission_classes = (IsStaffOrPeer,)

    def get(self, request: Request, group: str) -> Response:
        """Respond with the status that `raftctl status --json` prints."""
        status = self.server.on_loop(find_served(request._request, group).status)
        # A deploy polls every database, and each response must not cost the status of them all.
        is_first = group == next(iter(node_of(request._request).groups))
        if is_first and (site := recorded_site(self.status_by_group())):
            return Response({**status, "site": to_json(site)})
        return Response(status)


class MetricsView(EndpointView):
    """`GET metrics`: the status of every group as Prometheus metrics."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffAuthentication,)
    permission_classes = (IsStaffOrPeer,)
    renderer_classes = (TextRenderer,)

    def get(self, request: Request) -> Response:
        """Respond with the metrics in version 0.0.4 of the Prometheus text format."""
        groups = self.status_by_group()
        text = metrics.exposition(groups)
        if site := recorded_site(groups):
            text += metrics.render_site(site)
        ready_groups = [group for group, status in groups.items() if status.get("ready")]
        text += metrics.render_queues(queues_by_group(ready_groups))
        if (certificate := self.server.certificate) is not None:
            self.server.on_loop(certificate.context)  # Reload the certificate if it was renewed.
            text += metrics.render_certificate(certificate.validity().seconds_left())
        return Response(text.encode())


class HealthView(EndpointView):
    """Base class for health checks, which are public because load balancers do not log in."""

    http_method_names = ["get", "head", "options"]
    get: Callable[..., Response]

    def options(self, request: HttpRequest, *args: Any, **kwargs: Any) -> Response:
        """Handle OPTIONS like GET, because HAProxy uses OPTIONS for health checks by default."""
        return self.get(request)


class LiveView(HealthView):
    """`GET health/live`: whether the process is running."""

    def get(self, request: Request) -> Response:
        """Always respond with status 200, since any response proves that the process is alive."""
        return Response({"status": "ok"}, headers={PROCESS_HEADER: node_of(request._request).id})


class ReadyView(HealthView):
    """`GET health/ready`: whether this node is in service."""

    condition = "ready"
    """The status key whose value must be true in all groups for the check to pass."""

    def get(self, request: Request) -> Response:
        """Respond with status 200 and an optional warning, or with status 503 and the reason."""
        groups = self.status_by_group()
        for name, status in established_groups(groups).items():
            if not status.get(self.condition):
                reason = status.get("not_ready_reason") or "The group is not ready."
                body = error_body("not_ready", f"Group {name!r}: {reason}", status.get("leader"))
                if status.get("copied_bytes"):
                    body["copying"] = True
                return Response(body, status=503)
        if warning := _first_warning(groups):
            return Response({"status": "ok", "warning": warning})
        return Response({"status": "ok"})


class ReadsView(ReadyView):
    """`GET health/reads`: whether this machine may serve read-only pages."""

    condition = "may_serve_reads"


def _first_warning(groups: dict[str, Status]) -> object | None:
    """Return the most important warning across all groups, or None if there are no warnings."""
    for key in ("other_cluster", "disk_low"):
        for status in groups.values():
            if warning := status.get(key):
                return warning
    return None


def recorded_site(groups: Mapping[str, Status]) -> SiteView | None:
    """Return the view of the site, or None if this node is a replica or has no open database."""
    if not any("checks" in status for status in groups.values()):
        return None
    overviews = [Overview(group, status, status["node"]) for group, status in groups.items()]
    problems = sorted(reported_problems(groups.values()), key=lambda problem: problem.kind.value)
    return add_problems(build_site_view(overviews), problems)
