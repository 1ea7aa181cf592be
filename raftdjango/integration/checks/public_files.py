"""System checks for `PublicFilesMiddleware` and the `public_prefixes` storage option."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.conf import settings
from django.core.checks import Tags
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import PUBLIC_PREFIXES_OPTION, aliases_with_public_prefixes
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.middleware import find_middleware
from raftdjango.integration.checks.registration import register_by_level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

MIDDLEWARE = "raftdjango.middleware.PublicFilesMiddleware"


@register_by_level(Tags.compatibility)
def check_public_files(**kwargs: Any) -> list[CheckMessage]:
    """Check that public files are configured correctly (E071, E072, W071)."""
    aliases = aliases_with_public_prefixes()
    messages = [message for alias in aliases for message in _check_storage(alias)]
    middleware = list(settings.MIDDLEWARE or ())
    has_middleware = find_middleware(middleware, "PublicFilesMiddleware") is not None
    if aliases and not has_middleware:
        messages.append(
            warning(
                "W071",
                f"STORAGES[{aliases[0]!r}] sets {PUBLIC_PREFIXES_OPTION}, but "
                "PublicFilesMiddleware is not installed to serve the public files.",
                f"Add {MIDDLEWARE!r} to MIDDLEWARE. For the default storage, you can instead list "
                "the directories in the argument 'public_uploads' of configure().",
            )
        )
    return messages


def _check_storage(alias: str) -> Iterator[CheckMessage]:
    from raftdjango.storage.public import PublicPrefixes

    config: Any = settings.STORAGES[alias]
    options = config["OPTIONS"]
    try:
        prefixes = PublicPrefixes(options[PUBLIC_PREFIXES_OPTION])
    except ImproperlyConfigured as exc:
        yield error(
            "E071",
            f"STORAGES[{alias!r}] is invalid: {exc}",
            "List each directory relative to MEDIA_URL, without a leading slash, or use '/' to "
            "make all files public.",
        )
        return
    base_url = options.get("base_url") or settings.MEDIA_URL
    if base_url is None or (prefixes.is_whole_storage and urlsplit(base_url).path in {"", "/"}):
        yield error(
            "E072",
            f"STORAGES[{alias!r}] has no dedicated URL path for its public files.",
            'Set MEDIA_URL or the base_url storage option to a path such as "/media/".',
        )
