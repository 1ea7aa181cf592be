"""The formats in which the endpoints respond."""

from __future__ import annotations

import json
from typing import Any

from rest_framework.renderers import BaseRenderer


class PlainJSONRenderer(BaseRenderer):
    """Renders JSON, and ignores the project's `REST_FRAMEWORK` settings."""

    media_type = "application/json"
    format = "json"
    charset = None

    def render(
        self, data: Any, accepted_media_type: str | None = None, renderer_context: Any = None
    ) -> bytes:
        """Return `data` as indented JSON."""
        return json.dumps(data, indent=1).encode() + b"\n"


class BatchRenderer(BaseRenderer):
    """Renders protobuf for peers. Errors are rendered as JSON."""

    media_type = "application/x-protobuf"
    format = "protobuf"
    charset = None

    def render(
        self, data: Any, accepted_media_type: str | None = None, renderer_context: Any = None
    ) -> bytes:
        """Return bytes unchanged, and an error's dictionary as JSON."""
        return data if isinstance(data, bytes) else json.dumps(data).encode()


class TextRenderer(BatchRenderer):
    """Renders Prometheus' text format. Errors are rendered as JSON."""

    media_type = "text/plain; version=0.0.4; charset=utf-8"
    format = "txt"
