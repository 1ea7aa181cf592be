"""Base classes and helpers for the example HTTP APIs.

The APIs are built on Django REST framework, but validate requests more strictly than its defaults.
Instead of being ignored, a misspelled field or a repeated parameter causes an error response that
explains the problem.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, ClassVar

from rest_framework import exceptions, negotiation, parsers, renderers, serializers, views

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from django.utils.datastructures import MultiValueDict
    from rest_framework.request import Request

JSON_BYTES_MAX = 2 * 1024 * 1024


class TooLarge(exceptions.APIException):
    status_code = 413


def read_body(request: Request, bytes_max: int) -> bytes:
    """Return the request body, or raise an API error if it is too large or incomplete.

    The length must be checked here because a WSGI server may pass on a truncated or chunked body
    without reporting an error.
    """
    body: bytes = request.stream.read(bytes_max + 1) if request.stream else b""
    if len(body) > bytes_max:
        raise TooLarge(f"The request body exceeds the limit of {bytes_max} bytes.")
    content_length = request.headers.get("Content-Length") or "0"
    if content_length != str(len(body)) or "Transfer-Encoding" in request.headers:
        raise exceptions.ParseError(
            "Send the complete request body with a matching Content-Length header. "
            "Chunked transfer encoding is not supported."
        )
    return body


def validate_data(serializer_class: type[serializers.BaseSerializer[Any]], data: Any) -> Any:
    """Return the deserialized data, or raise `ValidationError` (HTTP 400) if it is invalid."""
    serializer = serializer_class(data=data)
    serializer.is_valid(raise_exception=True)
    return serializer.validated_data


class StrictSerializer(serializers.Serializer[Any]):
    """A serializer that rejects unknown fields, so that a misspelled name is not ignored."""

    def to_internal_value(self, data: Any) -> Any:
        valid_names = [name for name, field in self.fields.items() if not field.read_only]
        if isinstance(data, dict):
            for name in data:
                if name not in valid_names:
                    message = f"Unknown field. Valid fields are: {', '.join(valid_names)}."
                    raise exceptions.ValidationError({name: [message]})
        return super().to_internal_value(data)


def to_unique_dict(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Convert name-value pairs to a dictionary. Raise `ParseError` if a name is repeated."""
    values: dict[str, Any] = {}
    for name, value in pairs:
        if name in values:
            raise exceptions.ParseError(f"The request contains {name!r} more than once.")
        values[name] = value
    return values


def form_to_dict(form: MultiValueDict[str, Any]) -> dict[str, Any]:
    """Convert a query string or a form to a dictionary. Raise `ParseError` if a name is repeated.

    By default, Django silently uses the last value of a repeated name.
    """
    return to_unique_dict((name, value) for name, values in form.lists() for value in values)


class JSONParser(parsers.JSONParser):
    """A JSON parser that rejects oversized bodies, duplicate keys and excessive nesting."""

    def parse(self, stream: Any, media_type: Any = None, parser_context: Any = None) -> Any:
        try:
            body = read_body(parser_context["request"], JSON_BYTES_MAX)
            return json.loads(body, object_pairs_hook=to_unique_dict)
        except (ValueError, RecursionError) as error:
            raise exceptions.ParseError(f"The request body is not valid JSON: {error}") from None


class JSONRenderer(renderers.JSONRenderer):
    """A JSON renderer that appends a newline to make the output easier to read in a terminal."""

    compact = False
    # An error message may quote input that cannot be encoded as UTF-8, such as a lone surrogate.
    ensure_ascii = True

    def render(self, data: Any, *args: Any, **kwargs: Any) -> bytes:
        text: bytes = super().render(data, *args, **kwargs)
        if not text:
            return text
        return text + b"\n"


class Negotiation(negotiation.DefaultContentNegotiation):
    """Selects the media type that the client prefers, falling back to the first renderer."""

    def select_renderer(
        self, request: Request, renderers: Iterable[Any], format_suffix: str | None = None
    ) -> tuple[Any, str]:
        renderers_by_media_type = {renderer.media_type: renderer for renderer in renderers}
        media_types = list(renderers_by_media_type)
        media_type = request.get_preferred_type(media_types) or media_types[0]
        return renderers_by_media_type[media_type], media_type


class Endpoint(views.APIView):
    """Base class for API views that require no authentication.

    These views don't use sessions, so they don't need CSRF protection.
    """

    authentication_classes = ()
    content_negotiation_class = Negotiation
    parser_classes: Sequence[type[parsers.BaseParser]] = (JSONParser,)
    renderer_classes: Sequence[type[renderers.BaseRenderer]] = (JSONRenderer,)
    parameters: ClassVar[dict[str, Sequence[str]]] = {}
    """The names of the allowed query parameters, by HTTP method."""

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        super().initial(request, *args, **kwargs)
        method = "GET" if request.method == "HEAD" else str(request.method)
        valid_names = self.parameters.get(method, ())
        for name in form_to_dict(request.query_params):
            if name in valid_names:
                continue
            if valid_names:
                hint = f"Valid parameters are: {', '.join(valid_names)}."
            else:
                hint = "This request does not accept any query parameters."
            raise exceptions.ParseError(f"Unknown query parameter {name!r}. {hint}")
