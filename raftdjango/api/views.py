"""The endpoints that a raftnode's own HTTP server serves under `/raft/v1/`.

Views run in threads, and call `Server.on_loop` for anything that the event loop owns. The project's
middleware, sessions and `REST_FRAMEWORK` settings do not apply.
"""

from __future__ import annotations

import json
from concurrent.futures import Future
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
    find_source,
    verify,
)
from raftdjango.api.errors import RequestRefused, error_body, error_response
from raftdjango.api.negotiation import SingleFormatNegotiation
from raftdjango.api.permissions import IsStaffOrPeer
from raftdjango.api.renderers import BatchRenderer, PlainJSONRenderer, TextRenderer
from raftdjango.consistency import local
from raftdjango.node.link.client import CONTENT_TYPE, NO_STREAM, PROTOCOL
from raftdjango.node.link.http.served import REQUEST_KEY, Switching
from raftdjango.node.link.inquiries import PROCESS_HEADER
from raftdjango.node.link.roster import PeerRefused
from raftdjango.node.link.signing import RESPONSE_HEADER, SCHEME, StaleBoot
from raftdjango.node.members.versions import versions
from raftdjango.node.raft.proposals.pending import NodeRefusal, Reason
from raftdjango.wire.peer_pb2 import Batch, CopyPart, Join

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from django.http import HttpRequest, HttpResponseBase
    from rest_framework.authentication import BaseAuthentication
    from rest_framework.permissions import BasePermission
    from rest_framework.renderers import BaseRenderer
    from rest_framework.request import Request

    from raftdjango.applier import Applied
    from raftdjango.node.link.http.served import ServedGroup, Server, Signing
    from raftdjango.node.link.signing import Envelope


JOIN_S = 8.0
"""How long a request to join waits for its log entry. After that the machine asks again."""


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
    def server(self) -> Server:
        """The HTTP server that received this request."""
        return self.request.META[REQUEST_KEY]  # type: ignore[no-any-return]

    def status_by_group(self) -> dict[str, dict[str, Any]]:
        """Return the status of each group of this node."""
        node = self.server.node
        status: dict[str, dict[str, Any]] = self.server.on_loop(
            lambda: (
                {name: group.status() for name, group in node.groups.items()}
                | {name: standby.status() for name, standby in node.standbys.items()}
                | {name: replica.status() for name, replica in node.replicas.items()}
            )
        )
        return status


def _sign(response: Response, transport: Signing, envelope: Envelope, path: str) -> None:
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
        raise RequestRefused(HTTPStatus.UPGRADE_REQUIRED, NO_STREAM, detail)


class SignedView(EndpointView):
    """The base of the endpoints for peers. Both the request and the response are signed."""

    http_method_names = ["post"]
    renderer_classes = (BatchRenderer,)
    envelope: Envelope | None = None
    """The fields of the request's signature. They are set once the signature is verified."""

    def verified_batch(self, request: Request, group: ServedGroup, *, members_only: bool) -> Batch:
        """Verify that a peer has signed the request, and return the batch in its body."""
        http_request = request._request
        if request.content_type != CONTENT_TYPE:
            raise UnsupportedMediaType(request.content_type)

        def admit() -> None:
            # Set the envelope first, so that a refusal is signed too. A removed member ignores a
            # refusal that is unsigned.
            self.envelope = verify(http_request, group.transport)
            if members_only:
                group.transport.roster.admit(self.envelope.sender)

        self.server.on_loop(admit)
        try:
            batch = Batch.FromString(http_request.body)
        except DecodeError as error:
            raise Malformed(str(error)) from error
        # The body may be large, and reference cycles keep the request alive for long.
        http_request._body = b""
        return batch

    def signed_response(self, request: Request, group: ServedGroup, batch: Batch) -> Response:
        """Return a signed response that contains `batch`."""
        assert self.envelope is not None
        response = Response(batch.SerializeToString())
        _sign(response, group.transport, self.envelope, request._request.path)
        return response

    def get_authenticate_header(self, request: Request) -> str:
        """Return the `WWW-Authenticate` header of a 401 response."""
        return SCHEME

    def handle_exception(self, exc: Exception) -> Response:
        """Name the leader in the error response, and sign it if the request was signed."""
        response = super().handle_exception(exc)
        group = self.server.node.groups.get(self.kwargs["group"])
        if group is not None:
            status = self.server.on_loop(group.status)
            response.data["leader"] = status.get("leader")
            if isinstance(exc, PeerRefused):
                response.data["applied_index"] = status.get("applied_index")
            envelope = exc.envelope if isinstance(exc, StaleBoot) else self.envelope
            if envelope is not None:
                _sign(response, group.transport, envelope, self.request._request.path)
        return response


class StreamView(SignedView):
    """`POST <group>/messages/<lane>`: a peer asks to upgrade this connection to a stream."""

    def post(self, request: Request, group: str, lane: str) -> Response:
        """Respond with status 101, and hand the connection to the transport."""
        served = find_group(request._request, group)
        transport = served.transport
        batch = self.verified_batch(request, served, members_only=False)
        envelope = self.envelope
        assert envelope is not None
        self.server.on_loop(lambda: transport.admit_stream(envelope.sender, batch))
        _check_upgrade(request)
        response = Switching(PROTOCOL, lambda writer: transport.open(envelope, lane, writer))
        _sign(response, transport, envelope, request._request.path)
        return response


class EntriesView(EndpointView):
    """`POST <group>/entries`: a replica asks a member or another replica for a stream."""

    http_method_names = ["post"]
    renderer_classes = (BatchRenderer,)

    def post(self, request: Request, group: str) -> Response:
        """Respond with status 101, and hand the connection to the group's `Source`."""
        source, http_request = find_source(request._request, group).source, request._request
        signing = self.server.on_loop(source.signing)
        envelope = None
        try:
            envelope = signed = self.server.on_loop(lambda: verify(http_request, signing))
            _check_upgrade(request)
            response: Response = Switching(PROTOCOL, lambda writer: source.accept(signed, writer))
        except StaleBoot as stale:
            envelope, response = stale.envelope, self.handle_exception(stale)
        except RequestRefused as refusal:
            response = self.handle_exception(refusal)
        assert envelope is not None
        _sign(response, signing, envelope, http_request.path)
        return response

    def get_authenticate_header(self, request: Request) -> str:
        """Return the `WWW-Authenticate` header of a 401 response."""
        return SCHEME


class MessagesView(SignedView):
    """`POST <group>/messages`: a peer that has no stream sends a batch."""

    def post(self, request: Request, group: str) -> Response:
        """Pass the batch to the transport. This node sends any replies in requests of its own."""
        served = find_group(request._request, group)
        batch = self.verified_batch(request, served, members_only=False)
        envelope = self.envelope
        assert envelope is not None
        answer = self.server.on_loop(lambda: served.transport.receive(envelope.sender, batch))
        return self.signed_response(request, served, answer)


class CopyView(SignedView):
    """`POST <group>/copy`: a member fetches or sends a part of a copy of the database.

    `CopyPart` in `wire/peer.proto` describes the other questions that this endpoint answers.
    """

    def post(self, request: Request, group: str) -> Response:
        """Respond with the `CopyPart` that answers the one in the request."""
        served = find_group(request._request, group)
        part = self.verified_batch(request, served, members_only=True).copy
        return self.signed_response(request, served, Batch(copy=served.copies.part(part)))


class OverviewView(SignedView):
    """`POST <group>/overview`: a worker whose own raftnode is down asks for this node's status."""

    def post(self, request: Request, group: str) -> Response:
        """Respond with a `CopyPart` whose data is the `facts` as JSON."""
        served = find_group(request._request, group)
        self.verified_batch(request, served, members_only=True)
        data = json.dumps(self.server.on_loop(lambda: self.facts(served))).encode()
        return self.signed_response(request, served, Batch(copy=CopyPart(data=data)))

    def facts(self, served: ServedGroup) -> dict[str, Any]:
        """Return what the worker asks for."""
        return served.status()


class ActivityView(OverviewView):
    """`POST <group>/activity`: such a worker asks for the writes of the last hour."""

    def facts(self, served: ServedGroup) -> dict[str, Any]:
        """Return what `ops/activity.py` reads."""
        return served.activity.facts()


class MembersView(SignedView):
    """`POST <group>/members`: a machine that knows the secret asks to join the cluster."""

    def post(self, request: Request, group: str) -> Response:
        """Respond with the index of the log entry that added the machine."""
        served = find_group(request._request, group)
        join = self.verified_batch(request, served, members_only=False).join
        assert self.envelope is not None
        joining = self.envelope.sender
        joined: Future[Applied | NodeRefusal] = Future()
        self.server.on_loop(
            lambda: served.membership.join(
                joining.node_id, joining.incarnation, join, joined.set_result
            )
        )
        try:
            result = joined.result(JOIN_S)
        except TimeoutError:
            result = NodeRefusal(Reason.UNAVAILABLE, "the cluster did not let it in in time")
        if isinstance(result, NodeRefusal):
            raise RequestRefused(HTTPStatus.CONFLICT, "not_let_in", result.message)
        return self.signed_response(
            request, served, Batch(join=Join(index=result.index, versions=versions()))
        )


class StatusView(EndpointView):
    """`GET <group>/status`: the node's role, term, leader and indexes, and each member's lag."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffOrPeerAuthentication,)
    permission_classes = (IsStaffOrPeer,)

    def get(self, request: Request, group: str) -> Response:
        """Respond with the status that `raftctl status --json` prints."""
        return Response(self.server.on_loop(find_source(request._request, group).status))


class MetricsView(EndpointView):
    """`GET metrics`: the status of every group for Prometheus."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffAuthentication,)
    permission_classes = (IsStaffOrPeer,)
    renderer_classes = (TextRenderer,)

    def get(self, request: Request) -> Response:
        """Respond in Prometheus' text format 0.0.4."""
        deprecated = request.query_params.get("deprecated") != "no"
        text = metrics.exposition(self.status_by_group(), deprecated=deprecated)  # type: ignore[arg-type]
        if (certificate := self.server.certificate) is not None:
            self.server.on_loop(certificate.context)  # This reads a renewed certificate.
            text += metrics.of_certificate(certificate.validity().seconds_left())
        return Response(text)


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
        return Response({"status": "ok"}, headers={PROCESS_HEADER: self.server.node.process_id})


class ReadyView(HealthView):
    """`GET health/ready`: whether this node is in service."""

    condition = "ready"
    """The key of the status that must be true for every group."""

    def get(self, request: Request) -> Response:
        """Respond with 200 and perhaps a warning, or with 503 and the reason."""
        if why := self.server.node.why_starting():
            return Response(error_body("not_ready", why), status=503)
        groups = self.status_by_group()
        # A new database waits for the restart of other machines, which may wait for this check.
        served = {name: status for name, status in groups.items() if not status.get("being_added")}
        for name, status in (served or groups).items():
            if not status.get(self.condition):
                detail = f"Group {name!r}: {status.get('not_ready_reason') or 'not ready'}"
                return Response(error_body("not_ready", detail, status.get("leader")), status=503)
        keys = "other_cluster", "disk_low"
        warnings = [status[key] for key in keys for status in groups.values() if status.get(key)]
        return Response({"status": "ok", **({"warning": warnings[0]} if warnings else {})})


class ReadsView(ReadyView):
    """`GET health/reads`: whether this machine may serve pages that only read."""

    condition = "may_serve_reads"
