"""The response formats of the endpoints: their renderers, and the choice of a renderer."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from rest_framework.negotiation import BaseContentNegotiation
from rest_framework.renderers import BaseRenderer

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rest_framework.request import Request


class PlainJSONRenderer(BaseRenderer):
    """Renders JSON independently of the project's `REST_FRAMEWORK` settings."""

    media_type = "application/json"
    format = "json"
    charset = None

    def render(
        self, data: Any, accepted_media_type: str | None = None, renderer_context: Any = None
    ) -> bytes:
        """Return `data` as indented JSON."""
        return json.dumps(data, indent=1).encode() + b"\n"


class BatchRenderer(BaseRenderer):
    """Renders protobuf responses for peers. Errors are rendered as JSON."""

    media_type = "application/x-protobuf"
    format = "protobuf"
    charset = None

    def render(
        self, data: Any, accepted_media_type: str | None = None, renderer_context: Any = None
    ) -> bytes:
        """Return `data` unchanged if it is bytes. Otherwise, encode it as a JSON error body."""
        return data if isinstance(data, bytes) else json.dumps(data).encode()


class TextRenderer(BatchRenderer):
    """Renders the Prometheus text format. Errors are rendered as JSON."""

    media_type = "text/plain; version=0.0.4; charset=utf-8"
    format = "txt"


class SingleFormatNegotiation(BaseContentNegotiation):
    """Selects an endpoint's only renderer, regardless of the `Accept` header."""

    def select_renderer(
        self,
        request: Request,
        renderers: Iterable[BaseRenderer],
        format_suffix: str | None = None,
    ) -> Any:
        """Return the first renderer and its media type."""
        renderer = next(iter(renderers))
        return renderer, renderer.media_type
