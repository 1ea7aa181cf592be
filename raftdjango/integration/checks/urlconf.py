"""Finds the project's views, for the checks that depend on how a view is configured."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.urls import URLResolver, get_resolver

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.urls import URLPattern


def all_patterns(resolver: URLResolver | None = None) -> Iterator[URLPattern]:
    """Yield each URL pattern that has a view. This imports the URLconf, which may raise."""
    for pattern in (resolver or get_resolver()).url_patterns:
        if isinstance(pattern, URLResolver):
            yield from all_patterns(pattern)
        else:
            yield pattern
