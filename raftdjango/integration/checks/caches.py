"""System checks for the settings of each `ReplicatedCache`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import Tags, register
from django.core.exceptions import ImproperlyConfigured

from raftdjango.integration.checks.messages import error

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

BACKEND = "raftdjango.cache.ReplicatedCache"


@register(Tags.caches)
def check_caches(**kwargs: Any) -> list[CheckMessage]:
    """Report caches with an invalid `LOCATION` (E037) or invalid `OPTIONS` (E038)."""
    caches: dict[str, Any] = settings.CACHES
    return [
        message
        for alias, config in caches.items()
        if config.get("BACKEND") == BACKEND
        for message in _check_cache(alias, config)
    ]


def _check_cache(alias: str, config: dict[str, Any]) -> Iterator[CheckMessage]:
    from raftdjango.cache.options import parse_location, parse_options

    try:
        parse_location(config.get("LOCATION"))
    except ImproperlyConfigured as problem:
        yield error("E037", f"CACHES[{alias!r}] has an invalid LOCATION.", str(problem))
    try:
        parse_options(config.get("OPTIONS", {}))
    except ImproperlyConfigured as problem:
        yield error("E038", f"CACHES[{alias!r}] has invalid OPTIONS.", str(problem))
