"""A key-value store like raftd and etcd, with versions, compare-and-set, expiry and watch.

    curl -d hello http://127.0.0.1:8001/kv/greeting
    curl http://127.0.0.1:8002/kv/greeting

A key's version is its ETag, so compare-and-set is HTTP's own `If-Match`.
"""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django.utils import timezone
from django.utils.cache import get_conditional_response
from django.utils.http import parse_etags
from rest_framework import exceptions, renderers, serializers
from rest_framework.response import Response

from demo_site.api import Endpoint, JSONRenderer, read_body, validated
from demo_site.booking.models import KEY_LENGTH_MAX, Pair
from raftdjango.consistency import at_least, linearizable, local
from raftdjango.events import watch
from raftdjango.exceptions import ChangesLost
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from rest_framework.request import Request

VALUE_BYTES_MAX = 64 * 1024


class Options(serializers.Serializer[Any]):
    """The key and the query string of a request."""

    key = serializers.CharField(max_length=KEY_LENGTH_MAX, allow_blank=True, trim_whitespace=False)
    consistent = serializers.BooleanField(default=False)
    ttl = serializers.IntegerField(min_value=1, max_value=10**9, default=None)
    after = serializers.IntegerField(min_value=0, max_value=10**18, default=None)
    wait = serializers.IntegerField(min_value=0, max_value=60, default=30)


class PreconditionFailed(exceptions.APIException):
    status_code = 412


class TextRenderer(renderers.BaseRenderer):
    """Renders a pair as its bare value, and an error as one line."""

    media_type = "text/plain"

    def render(self, data: Any, *args: Any, **kwargs: Any) -> str:
        match data:
            case {"value": str(value)}:
                return value
            case {"detail": detail}:
                return f"{detail}\n"
        return "".join(f"{name}: {errors[0]}\n" for name, errors in (data or {}).items())


class Key(Endpoint):
    """Reads, writes or deletes one key."""

    renderer_classes = (TextRenderer, JSONRenderer)
    http_method_names = ["get", "head", "post", "put", "delete"]
    parameters = {"GET": ["consistent"], "PUT": ["ttl"], "POST": ["ttl"]}

    def get(self, request: Request, key: str) -> Response:
        with linearizable() if _options(request, key)["consistent"] else local():
            return _respond(Pair.objects.live().filter(key=key).first())

    def put(self, request: Request, key: str) -> Response:
        ttl = _options(request, key)["ttl"]
        try:
            value = read_body(request, VALUE_BYTES_MAX).decode()
        except UnicodeDecodeError:
            raise exceptions.ParseError("A value is UTF-8 text.") from None
        if "\0" in value:
            raise exceptions.ParseError("A value has no NUL characters.")
        pair = Pair(key, value, expires_at=ttl and timezone.now() + timedelta(seconds=ttl))
        return _respond(_compare_and_set(request, key, pair))

    post = put

    def delete(self, request: Request, key: str) -> Response:
        _options(request, key)
        _compare_and_set(request, key, None)
        return Response(status=204)


@atomic_retry
def _compare_and_set(request: Request, key: str, new: Pair | None) -> Pair | None:
    """Replace or delete a pair. In a transaction, no other write can come after the comparison."""
    Pair.objects.expired().delete()  # As a write, this also waits for a leader and all it has.
    old = Pair.objects.filter(key=key).first()
    for header in ("If-Match", "If-None-Match"):
        # Django ignores a condition that it cannot read, and the write would be unconditional.
        if header in request.headers and not parse_etags(request.headers[header]):
            raise exceptions.ParseError(f'{header} is * or a version in quotes, such as "7".')
    if get_conditional_response(request, etag=old.etag if old else None):
        raise PreconditionFailed(f"The key has version {old.version}." if old else "No such key.")
    if new:
        new.save()
    elif old:
        old.delete()
    else:
        raise exceptions.NotFound("No such key.")
    return new


class Watch(Endpoint):
    """Lists the keys with a prefix. With `after`, it first waits until one of them changes."""

    parameters = {"GET": ["after", "wait"]}

    def get(self, request: Request, prefix: str = "") -> Response:
        options, seen = _options(request, prefix), 0
        if options["after"] is not None:
            with suppress(ChangesLost):  # Anything may have changed, and the list will show it.
                seen = _wait(prefix, options["after"], time.monotonic() + options["wait"])
        # Taken before the rows are read, the index lets the next request miss nothing.
        index = max(seen, watch(Pair).index)
        with at_least(index, "default"):
            pairs = Pair.objects.live().below(prefix).values("key", "value", "version")
            return Response({"index": index, "pairs": list(pairs)})


def _wait(prefix: str, after: int, deadline: float) -> int:
    """Wait for a change or the deadline. Return an index that the client must not fall behind."""
    changes = watch(Pair, after=after, timeout=0.5)
    while time.monotonic() < deadline:
        # Time alone makes no change, so whoever waits deletes the expired keys.
        if Pair.objects.expired().below(prefix).exists():
            Pair.objects.expired().delete()
        change = next(changes, None)
        if change and (change.action == "reset" or change.pk.startswith(prefix)):
            break
    return changes.index


def _options(request: Request, key: str) -> Any:
    return validated(Options, {**request.query_params.dict(), "key": key})


def _respond(pair: Pair | None) -> Response:
    if pair is None:
        raise exceptions.NotFound("No such key.")
    return Response({"key": pair.key, "value": pair.value}, headers={"ETag": pair.etag})
