"""A key-value store like raftd or etcd, with versions, compare-and-set, expiration and watches.

    curl -d hello http://127.0.0.1:8001/kv/greeting
    curl http://127.0.0.1:8002/kv/greeting

A key's version is returned as its ETag, so clients can use the standard `If-Match` header for
compare-and-set.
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

from demo_site.api import Endpoint, JSONRenderer, read_body, validate_data
from demo_site.booking.models import KEY_LENGTH_MAX, Pair
from raftdjango.consistency import at_least, linearizable, local
from raftdjango.events import watch
from raftdjango.exceptions import ChangesLost
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from rest_framework.request import Request

VALUE_BYTES_MAX = 64 * 1024


class OptionsSerializer(serializers.Serializer[Any]):
    """Validates the key and the query parameters of a request."""

    key = serializers.CharField(max_length=KEY_LENGTH_MAX, allow_blank=True, trim_whitespace=False)
    consistent = serializers.BooleanField(default=False)
    ttl = serializers.IntegerField(min_value=1, max_value=10**9, default=None)
    after = serializers.IntegerField(min_value=0, max_value=10**18, default=None)
    wait = serializers.IntegerField(min_value=0, max_value=60, default=30)


class PreconditionFailed(exceptions.APIException):
    status_code = 412


class TextRenderer(renderers.BaseRenderer):
    """Renders plain text: the value of a key, or one line per error."""

    media_type = "text/plain"

    def render(self, data: Any, *args: Any, **kwargs: Any) -> str:
        match data:
            case {"value": str(value)}:
                return value
            case {"detail": detail}:
                return f"{detail}\n"
        return "".join(f"{name}: {errors[0]}\n" for name, errors in (data or {}).items())


class KeyView(Endpoint):
    """Reads, writes or deletes a single key."""

    renderer_classes = (TextRenderer, JSONRenderer)
    http_method_names = ["get", "head", "post", "put", "delete"]
    parameters = {"GET": ["consistent"], "PUT": ["ttl"], "POST": ["ttl"]}

    def get(self, request: Request, key: str) -> Response:
        consistent = _parse_options(request, key)["consistent"]
        consistency = linearizable() if consistent else local()
        with consistency:
            return _pair_response(Pair.objects.live().filter(key=key).first())

    def put(self, request: Request, key: str) -> Response:
        ttl = _parse_options(request, key)["ttl"]
        try:
            value = read_body(request, VALUE_BYTES_MAX).decode()
        except UnicodeDecodeError:
            raise exceptions.ParseError("The value must be valid UTF-8 text.") from None
        if "\0" in value:
            raise exceptions.ParseError("The value must not contain NUL characters.")
        expires_at = None if ttl is None else timezone.now() + timedelta(seconds=ttl)
        pair = Pair(key=key, value=value, expires_at=expires_at)
        return _pair_response(_compare_and_set(request, key, pair))

    post = put

    def delete(self, request: Request, key: str) -> Response:
        _parse_options(request, key)
        _compare_and_set(request, key, None)
        return Response(status=204)


@atomic_retry
def _compare_and_set(request: Request, key: str, new_pair: Pair | None) -> Pair | None:
    """Save `new_pair`, or delete the key if it is None, provided that the preconditions hold.

    The transaction ensures that no other write can occur between the check and the update.
    """
    # Like any write, this deletion waits until the node has caught up with the leader, so the
    # version that is read below is current.
    Pair.objects.expired().delete()
    old_pair = Pair.objects.filter(key=key).first()
    _check_preconditions(request, old_pair)
    if new_pair:
        new_pair.save()
    elif old_pair:
        old_pair.delete()
    else:
        raise exceptions.NotFound("The key does not exist.")
    return new_pair


def _check_preconditions(request: Request, pair: Pair | None) -> None:
    """Raise an API error if an `If-Match` or `If-None-Match` header is invalid or not satisfied."""
    for header in ("If-Match", "If-None-Match"):
        # Django ignores a header that it cannot parse, which would make the write unconditional.
        if header in request.headers and not parse_etags(request.headers[header]):
            raise exceptions.ParseError(
                f'The {header} header must be * or a quoted version, such as "7".'
            )
    etag = pair.etag if pair else None
    if get_conditional_response(request, etag=etag):
        if pair is None:
            raise PreconditionFailed("The key does not exist.")
        raise PreconditionFailed(f"The key is currently at version {pair.version}.")


class WatchView(Endpoint):
    """Lists the keys with a given prefix. If `after` is given, waits for a change first."""

    parameters = {"GET": ["after", "wait"]}

    def get(self, request: Request, prefix: str = "") -> Response:
        options = _parse_options(request, prefix)
        watched_index = 0
        if options["after"] is not None:
            # If the changes since `after` are no longer available, any key may have changed, so
            # return the current list immediately.
            with suppress(ChangesLost):
                deadline = time.monotonic() + options["wait"]
                watched_index = _wait_for_change(prefix, options["after"], deadline)
        # Get the index before reading the rows, so that the client misses no changes when it passes
        # the index as `after` in its next request.
        index = max(watched_index, watch(Pair).index)
        with at_least(index, "default"):
            pairs = Pair.objects.live().with_prefix(prefix).values("key", "value", "version")
            return Response({"index": index, "pairs": list(pairs)})


def _wait_for_change(prefix: str, after: int, deadline: float) -> int:
    """Wait until a key with the given prefix changes or the deadline passes.

    Return the log index that the watch has reached. The response must reflect at least this index.
    """
    changes = watch(Pair, after=after, timeout=0.5)
    while time.monotonic() < deadline:
        # A key's expiration is not a write, so it produces no change event. Delete expired keys
        # here so that watchers are notified.
        if Pair.objects.expired().with_prefix(prefix).exists():
            Pair.objects.expired().delete()
        change = next(changes, None)
        if change and (change.action == "reset" or change.pk.startswith(prefix)):
            break
    return changes.index


def _parse_options(request: Request, key: str) -> Any:
    return validate_data(OptionsSerializer, {**request.query_params.dict(), "key": key})


def _pair_response(pair: Pair | None) -> Response:
    if pair is None:
        raise exceptions.NotFound("The key does not exist.")
    return Response({"key": pair.key, "value": pair.value}, headers={"ETag": pair.etag})
