"""The endpoints of a raftnode, served by its own HTTP server under `/raft/v1/`.

They run in threads, and ask the node's event loop for what it owns.  The project's middleware, sessions and
`REST_FRAMEWORK` settings do not apply.
"""

from __future__ import annotations

from concurrent.futures import Future
from http import HTTPStatus
from typing import TYPE_CHECKING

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
    group_of_request,
    verify,
)
from raftdjango.api.errors import Refusal, error_body, error_response
from raftdjango.api.negotiation import OneFormat
from raftdjango.api.permissions import IsStaffOrPeer
from raftdjango.api.renderers import BatchRenderer, FactsRenderer, TextRenderer
from raftdjango.node.bootstrap.decisions import PeerRefused
from raftdjango.node.http.served import REQUEST_KEY, Switching
from raftdjango.node.proposals.pending import Reason
from raftdjango.node.proposals.pending import Refusal as NotTaken
from raftdjango.node.transport.calls import CONTENT_TYPE, PROTOCOL
from raftdjango.node.transport.signing import RESPONSE_HEADER, SCHEME, StaleBoot
from raftdjango.node.versions import versions
from raftdjango.wire.peer_pb2 import Batch, Join

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rest_framework.authentication import BaseAuthentication
    from rest_framework.permissions import BasePermission
    from rest_framework.renderers import BaseRenderer
    from rest_framework.request import Request

    from raftdjango.applier import Applied
    from raftdjango.node.http.served import ServedGroup, Server
    from raftdjango.node.transport.signing import Envelope
    from raftdjango.node.transport.transport import Transport


JOIN_S = 8.0
"""How long a machine that asks to be let in waits for its entry; then it asks again."""


class NodeView(APIView):
    """What all endpoints share: one format each, and errors as `{code, detail, leader}`."""

    authentication_classes: Sequence[type[BaseAuthentication]] = ()
    permission_classes: Sequence[type[BasePermission]] = ()
    parser_classes = ()
    renderer_classes: Sequence[type[BaseRenderer]] = (FactsRenderer,)
    throttle_classes = ()
    content_negotiation_class = OneFormat
    versioning_class = None
    metadata_class = None

    def perform_authentication(self, request: Request) -> None:
        """Only where something is asked of the caller; the project's anonymous user is none of ours."""
        if self.authentication_classes:
            super().perform_authentication(request)

    def handle_exception(self, exc: Exception) -> Response:
        """Every failure, as JSON."""
        response = error_response(exc, challenge=self.get_authenticate_header(self.request))
        response.exception = True
        if isinstance(exc, MethodNotAllowed):
            response["Allow"] = ", ".join(self.allowed_methods)
        return response

    @property
    def default_response_headers(self) -> dict[str, str]:
        """None: which methods are allowed is told only to clients that may use them."""
        return {}

    @property
    def server(self) -> Server:
        """The server of this request."""
        return self.request.META[REQUEST_KEY]  # type: ignore[no-any-return]


def _seal(response: Response, transport: Transport, envelope: Envelope, path: str) -> None:
    def seal(rendered: Response) -> None:
        rendered.headers[RESPONSE_HEADER] = transport.signer.sign_response(
            rendered.status_code,
            path,
            rendered.content,
            request=envelope,
            sender=transport.identity,
        )

    response.add_post_render_callback(seal)


class SignedView(NodeView):
    """What only peers may ask: signed both ways."""

    http_method_names = ["post"]
    renderer_classes = (BatchRenderer,)
    envelope: Envelope | None = None
    """Of the request, once it is known to be genuine."""

    def take(self, request: Request, group: ServedGroup, *, members_only: bool) -> Batch:
        """The request's batch, once it is known to come from a peer."""
        plain = request._request
        if request.content_type != CONTENT_TYPE:
            raise UnsupportedMediaType(request.content_type)

        def admit() -> None:
            # Known before a refusal, so that it is signed: a former member acts on no other.
            self.envelope = verify(plain, group.transport)
            if members_only:
                group.transport.forming.admit(self.envelope.sender)

        self.server.on_loop(admit)
        try:
            batch = Batch.FromString(plain.body)
        except DecodeError as error:
            raise Malformed(str(error)) from error
        # As the server lets go of what is answered.
        plain._body = b""
        return batch

    def answer(self, request: Request, group: ServedGroup, batch: Batch) -> Response:
        """`batch`, signed."""
        assert self.envelope is not None
        response = Response(batch.SerializeToString())
        _seal(response, group.transport, self.envelope, request._request.path)
        return response

    def get_authenticate_header(self, request: Request) -> str:
        """The challenge of a 401."""
        return SCHEME

    def handle_exception(self, exc: Exception) -> Response:
        """With the leader as far as this node knows it; signed in answer to a genuine request."""
        response = super().handle_exception(exc)
        group = self.server.node.groups.get(self.kwargs["group"])
        if group is not None:
            facts = self.server.on_loop(group.status)
            response.data["leader"] = facts.get("leader")
            if isinstance(exc, PeerRefused):
                response.data["applied_index"] = facts.get("applied_index")
            envelope = exc.envelope if isinstance(exc, StaleBoot) else self.envelope
            if envelope is not None:
                _seal(response, group.transport, envelope, self.request._request.path)
        return response


class StreamView(SignedView):
    """`POST <group>/messages/<way>`: a peer asks to keep this connection, for frames."""

    def post(self, request: Request, group: str, way: str) -> Response:
        """101, and the connection is the transport's."""
        served = find_group(request._request, group)
        transport = served.transport
        batch = self.take(request, served, members_only=False)
        envelope = self.envelope
        assert envelope is not None
        self.server.on_loop(lambda: transport.meet(envelope.sender, batch))
        if request.headers.get("Upgrade") != PROTOCOL:
            detail = "Something between the nodes has taken the header 'Upgrade' away."
            raise Refusal(HTTPStatus.UPGRADE_REQUIRED, "no_stream", detail)
        response = Switching(PROTOCOL, lambda writer: transport.open(envelope, way, writer))
        _seal(response, transport, envelope, request._request.path)
        return response


class MessagesView(SignedView):
    """`POST <group>/messages`: a batch of a peer that has no stream."""

    def post(self, request: Request, group: str) -> Response:
        """What this node says comes by requests of its own."""
        served = find_group(request._request, group)
        batch = self.take(request, served, members_only=False)
        envelope = self.envelope
        assert envelope is not None
        answer = self.server.on_loop(lambda: served.transport.receive(envelope.sender, batch))
        return self.answer(request, served, answer)


class CopyView(SignedView):
    """`POST <group>/copy`: a copy of the database in pieces, for a member that has lost its own."""

    def post(self, request: Request, group: str) -> Response:
        """The piece that was asked for."""
        served = find_group(request._request, group)
        asked = self.take(request, served, members_only=True).copy
        return self.answer(request, served, Batch(copy=served.copies.part(asked)))


class MembersView(SignedView):
    """`POST <group>/members`: a machine that knows the secret asks to be let in."""

    def post(self, request: Request, group: str) -> Response:
        """The entry that has let it in."""
        served = find_group(request._request, group)
        asked = self.take(request, served, members_only=False).join
        assert self.envelope is not None
        joining = self.envelope.sender
        ended: Future[Applied | NotTaken] = Future()
        self.server.on_loop(
            lambda: served.membership.join(
                joining.node_id, joining.incarnation, asked, ended.set_result
            )
        )
        try:
            end = ended.result(JOIN_S)
        except TimeoutError:
            end = NotTaken(Reason.UNAVAILABLE, "the cluster did not let it in in time")
        if isinstance(end, NotTaken):
            raise Refusal(HTTPStatus.CONFLICT, "not_let_in", end.message)
        return self.answer(request, served, Batch(join=Join(index=end.index, versions=versions())))


class StatusView(NodeView):
    """`GET <group>/status`: role, term, leader, indexes, members with their lag."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffOrPeerAuthentication,)
    permission_classes = (IsStaffOrPeer,)

    def get(self, request: Request, group: str) -> Response:
        """The facts that `raftctl status --json` prints."""
        return Response(self.server.on_loop(group_of_request(request).status))


class MetricsView(NodeView):
    """`GET metrics`: the status of every group for Prometheus."""

    http_method_names = ["get", "head"]
    authentication_classes = (StaffAuthentication,)
    permission_classes = (IsStaffOrPeer,)
    renderer_classes = (TextRenderer,)

    def get(self, request: Request) -> Response:
        """Text exposition format 0.0.4."""
        groups = self.server.node.groups
        facts = self.server.on_loop(
            lambda: {name: group.status() for name, group in groups.items()}
        )
        return Response(metrics.exposition(facts))


class LiveView(NodeView):
    """`GET health/live`: the process works.  Open to all."""

    http_method_names = ["get", "head"]

    def get(self, request: Request) -> Response:
        """Always 200: an answer is the proof."""
        return Response({"status": "ok"})


class ReadyView(NodeView):
    """`GET health/ready`: this node serves.  Open to all, since load balancers have no password."""

    http_method_names = ["get", "head"]

    def get(self, request: Request) -> Response:
        """200, perhaps with a warning, or 503 with the reason."""
        facts = self.server.on_loop(
            lambda: {name: group.status() for name, group in self.server.node.groups.items()}
        )
        for name, status in facts.items():
            if not status.get("ready"):
                detail = f"Group {name!r}: {status.get('not_ready_reason') or 'not ready'}"
                return Response(error_body("not_ready", detail, status.get("leader")), status=503)
        warnings = [status["disk_low"] for status in facts.values() if status.get("disk_low")]
        return Response({"status": "ok", **({"warning": warnings[0]} if warnings else {})})
