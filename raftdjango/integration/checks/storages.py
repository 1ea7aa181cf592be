"""System checks for the databases and the public files of `ReplicatedStorage`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.conf import settings
from django.core.checks import Tags, register
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import (
    PUBLIC_PREFIXES_OPTION,
    RESERVED_FOR,
    SERVER_CHECKS,
    aliases_with_public_prefixes,
    describe_cache_only,
    how_to_add_database,
    replicated_aliases,
    storage_databases,
)
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.middleware import find_middleware
from raftdjango.integration.checks.registration import register_by_level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

PUBLIC_FILES_MIDDLEWARE = "raftdjango.middleware.PublicFilesMiddleware"


@register(Tags.compatibility, SERVER_CHECKS)
def check_storages(**kwargs: Any) -> list[CheckMessage]:
    """Report storages whose database is missing, not replicated (E031) or not backed up (E032)."""
    messages = []
    for alias, database in storage_databases().items():
        if database not in replicated_aliases():
            problem = (
                f"STORAGES[{alias!r}] stores its files in database {database!r}, which is missing "
                "or not replicated."
            )
            messages.append(error("E031", problem, how_to_add_database(database)))
        elif settings.DATABASES[database].get(RESERVED_FOR) == "cache":
            messages.append(error("E032", *describe_cache_only(f"STORAGES[{alias!r}]", database)))
    return messages


@register_by_level(Tags.compatibility)
def check_public_files(**kwargs: Any) -> list[CheckMessage]:
    """Check that public files are configured correctly (E071, E072, W071)."""
    aliases = aliases_with_public_prefixes()
    messages = [message for alias in aliases for message in _check_public_prefixes(alias)]
    middleware = list(settings.MIDDLEWARE or ())
    has_middleware = find_middleware(middleware, "PublicFilesMiddleware") is not None
    if aliases and not has_middleware:
        messages.append(
            warning(
                "W071",
                f"STORAGES[{aliases[0]!r}] sets {PUBLIC_PREFIXES_OPTION}, but "
                "PublicFilesMiddleware is not installed to serve the public files.",
                f"Add {PUBLIC_FILES_MIDDLEWARE!r} to MIDDLEWARE. For the default storage, "
                "you can instead list the directories in the argument 'public_uploads' of "
                "configure().",
            )
        )
    return messages


def _check_public_prefixes(alias: str) -> Iterator[CheckMessage]:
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
