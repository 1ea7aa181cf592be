"""What the examples' HTTP APIs share: they take JSON, answer in JSON, and refuse with a reason."""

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
    """Return a request's whole body. WSGI passes one that is cut off, or in chunks, silently."""
    body: bytes = request.stream.read(bytes_max + 1) if request.stream else b""
    if len(body) > bytes_max:
        raise TooLarge(f"The body has more than {bytes_max} bytes.")
    stated = request.headers.get("Content-Length") or "0"
    if stated != str(len(body)) or "Transfer-Encoding" in request.headers:
        raise exceptions.ParseError("Send the whole body, with its length as Content-Length.")
    return body


def validated(serializer: type[serializers.BaseSerializer[Any]], data: Any) -> Any:
    """Return the data as the serializer converts it, or end the request with 400."""
    checked = serializer(data=data)
    checked.is_valid(raise_exception=True)
    return checked.validated_data


class Strict(serializers.Serializer[Any]):
    """Refuses a field that it does not know. Its base would drop a mistyped one in silence."""

    def to_internal_value(self, data: Any) -> Any:
        known = [name for name, field in self.fields.items() if not field.read_only]
        if isinstance(data, dict) and (unknown := [name for name in data if name not in known]):
            message = f"There is no such field. The fields are: {', '.join(known)}."
            raise exceptions.ValidationError({unknown[0]: [message]})
        return super().to_internal_value(data)


def once_each(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return the pairs as a dictionary, or end the request with 400 if a name comes twice."""
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found:
            raise exceptions.ParseError(f"{name!r} is given twice.")
        found[name] = value
    return found


def fields_of(form: MultiValueDict[str, Any]) -> dict[str, Any]:
    """Return a query string or a form as a dictionary. Django would keep the last of two values."""
    return once_each((name, value) for name, values in form.lists() for value in values)


class JSONParser(parsers.JSONParser):
    """Unlike its base, this limits the size of a body, and refuses one that is nested too deep."""

    def parse(self, stream: Any, media_type: Any = None, parser_context: Any = None) -> Any:
        try:
            body = read_body(parser_context["request"], JSON_BYTES_MAX)
            return json.loads(body, object_pairs_hook=once_each)
        except (ValueError, RecursionError) as error:
            raise exceptions.ParseError(f"The body is not JSON: {error}") from None


class JSONRenderer(renderers.JSONRenderer):
    compact = False
    ensure_ascii = True  # An error may quote input that UTF-8 cannot carry.

    def render(self, data: Any, *args: Any, **kwargs: Any) -> bytes:
        text: bytes = super().render(data, *args, **kwargs)
        return text and text + b"\n"


class Negotiation(negotiation.DefaultContentNegotiation):
    """Answers in the type that the client prefers, and otherwise in the view's first one."""

    def select_renderer(
        self, request: Request, renderers: Iterable[Any], format_suffix: str | None = None
    ) -> tuple[Any, str]:
        offered = {each.media_type: each for each in renderers}
        chosen = request.get_preferred_type(list(offered)) or next(iter(offered))
        return offered[chosen], chosen


class Endpoint(views.APIView):
    """A view that is open to anybody. It uses no session, so a forged request gains nothing."""

    authentication_classes = ()
    content_negotiation_class = Negotiation
    parser_classes: Sequence[type[parsers.BaseParser]] = (JSONParser,)
    renderer_classes: Sequence[type[renderers.BaseRenderer]] = (JSONRenderer,)
    parameters: ClassVar[dict[str, Sequence[str]]] = {}
    """What each method takes in the query string."""

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        super().initial(request, *args, **kwargs)
        known = self.parameters.get("GET" if request.method == "HEAD" else str(request.method), ())
        if unknown := [name for name in fields_of(request.query_params) if name not in known]:
            raise exceptions.ParseError(
                f"{unknown[0]!r} is no parameter of this request. It takes: "
                f"{', '.join(known) or 'none'}."
            )
