"""Checks that `PublicFilesMiddleware` and the `public_prefixes` of the storages fit together."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.conf import settings
from django.core.checks import Tags, register
from django.core.exceptions import ImproperlyConfigured

from raftdjango.checks.messages import error, warning
from raftdjango.checks.middleware import position_of
from raftdjango.middleware import PublicFilesMiddleware
from raftdjango.storage.public import OPTION, PublicPrefixes, aliases_with_public_prefixes

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

MIDDLEWARE = "raftdjango.middleware.PublicFilesMiddleware"


@register(Tags.compatibility)
def check_public_files(**kwargs: Any) -> list[CheckMessage]:
    """Report invalid prefixes (E071, E072), and missing middleware or prefixes (W071, W072)."""
    aliases = aliases_with_public_prefixes()
    messages = [message for alias in aliases for message in _check_storage(alias)]
    has_middleware = position_of(list(settings.MIDDLEWARE or ()), PublicFilesMiddleware) is not None
    if aliases and not has_middleware:
        messages.append(
            warning(
                "W071",
                f"STORAGES[{aliases[0]!r}] has {OPTION}, but no middleware serves those files.",
                f"Add {MIDDLEWARE!r} to MIDDLEWARE.",
            )
        )
    if has_middleware and not aliases:
        messages.append(
            warning(
                "W072",
                f"PublicFilesMiddleware serves no files, because no storage has {OPTION}.",
                f"List the public directories in OPTIONS[{OPTION!r}] of a ReplicatedStorage.",
            )
        )
    return messages


def _check_storage(alias: str) -> Iterator[CheckMessage]:
    config: Any = settings.STORAGES[alias]
    options = config["OPTIONS"]
    try:
        prefixes = PublicPrefixes(options[OPTION])
    except ImproperlyConfigured as reason:
        yield error(
            "E071",
            f"STORAGES[{alias!r}] is invalid: {reason}",
            'List directories without MEDIA_URL and without a leading slash, or "/" for all files.',
        )
        return
    base_url = options.get("base_url") or settings.MEDIA_URL
    if base_url is None or (prefixes.is_whole_storage and urlsplit(base_url).path in {"", "/"}):
        yield error(
            "E072",
            f"The public files of STORAGES[{alias!r}] have no URL path of their own.",
            'Set MEDIA_URL, or the base_url of the storage, to a path such as "/media/".',
        )
