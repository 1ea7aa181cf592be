"""Deployment checks for data that stays in one process or on one machine of a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.checks.backend_classes import entries, extends
from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.messages import replacement_hint, warning
from raftdjango.checks.production import fields_with_local_files
from raftdjango.checks.servers import cache_server
from raftdjango.conf import ENGINE
from raftdjango.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterator

LOCAL_CACHES = {
    "django.core.cache.backends.locmem.": "process",
    "django.core.cache.backends.filebased.": "machine",
    "diskcache.": "machine",
}
SESSIONS = "django.contrib.sessions.backends"
STORAGES_WITHOUT_UPLOADS = ("staticfiles", "compressor", "compressor-offline", "dbbackup")


@register(Tags.compatibility, deploy=True)
def check_local_state(**kwargs: Any) -> list[CheckMessage]:
    """Warn about data that the machines don't share (W101-W106)."""
    options = LenientSettings()
    if len(options.nodes) == 1:
        return []
    return [
        *_check_caches(),
        *_check_sessions(),
        *_check_channel_layers(),
        *_check_databases(),
        *_check_storages(options),
        *_check_search_indexes(),
    ]


def _check_caches() -> Iterator[CheckMessage]:
    for alias, config in entries("CACHES").items():
        for prefix, scope in LOCAL_CACHES.items():
            if extends(config.get("BACKEND"), prefix):
                yield warning(
                    "W101",
                    f"Each {scope} has its own copy of CACHES[{alias!r}]. A value that is changed "
                    "or deleted in one copy remains in the others, and rate limits are counted "
                    "separately.",
                    f"{replacement_hint('CACHES', alias)} If the project does not use this cache, "
                    "or its values never change, you can silence this check.",
                )


def _is_local_cache(alias: str) -> bool:
    config = entries("CACHES").get(alias, {})
    server = cache_server(alias, config)
    return server.is_local if server else extends(config.get("BACKEND"), *LOCAL_CACHES)


def _check_sessions() -> Iterator[CheckMessage]:
    store = f"{settings.SESSION_ENGINE}.SessionStore"
    alias = settings.SESSION_CACHE_ALIAS
    if extends(store, f"{SESSIONS}.file."):
        yield warning(
            "W102",
            "SESSION_ENGINE stores sessions in local files, so a user is logged in on only one "
            "machine.",
            f"Set SESSION_ENGINE = '{SESSIONS}.db'.",
        )
    elif extends(store, f"{SESSIONS}.cache.", f"{SESSIONS}.cached_db.") and _is_local_cache(alias):
        yield warning(
            "W102",
            f"SESSION_ENGINE keeps sessions in CACHES[{alias!r}], which the machines don't share. "
            "Users can lose their session data, or stay logged in after they log out.",
            f"{replacement_hint('CACHES', alias)} Alternatively, set SESSION_ENGINE = "
            f"'{SESSIONS}.db'.",
        )


def _check_channel_layers() -> Iterator[CheckMessage]:
    for alias, config in entries("CHANNEL_LAYERS").items():
        if extends(config.get("BACKEND"), "channels.layers.InMemoryChannelLayer"):
            yield warning(
                "W103",
                f"CHANNEL_LAYERS[{alias!r}] is an in-memory layer, so a message reaches only the "
                "consumers in the process that sent it.",
                replacement_hint("CHANNEL_LAYERS", alias),
            )


def _check_databases() -> Iterator[CheckMessage]:
    for alias, config in entries("DATABASES").items():
        wrapper = f"{config.get('ENGINE')}.base.DatabaseWrapper"
        name = str(config.get("NAME"))
        if extends(wrapper, ENGINE) or "mode=ro" in name or "immutable=1" in name:
            continue
        if extends(wrapper, "django.db.backends.sqlite3."):
            yield warning(
                "W104",
                f"DATABASES[{alias!r}] is a SQLite database that is not replicated. Each machine "
                "will see only its own writes.",
                f"Set DATABASES[{alias!r}]['ENGINE'] = {ENGINE!r}, and adopt any existing data "
                f"(see '{help_command('guides/adopt')}'). If the site only reads this database, "
                "you can silence this check.",
            )


def _check_storages(options: LenientSettings) -> Iterator[CheckMessage]:
    ignored = [*STORAGES_WITHOUT_UPLOADS, options.raw.get("ARCHIVE"), options.raw.get("BACKUPS")]
    if fields_with_local_files():
        ignored.append("default")  # W055 has the same advice.
    for alias, config in entries("STORAGES").items():
        # Every project has a default storage, but a project that uses it also sets its directory.
        if alias in ignored or not (config.get("OPTIONS") or settings.MEDIA_ROOT):
            continue
        if extends(config.get("BACKEND"), "django.core.files.storage.filesystem."):
            yield warning(
                "W105",
                f"STORAGES[{alias!r}] uses a local directory, so each file will be available only "
                "on the machine that saved it.",
                f"{replacement_hint('STORAGES', alias)} Then import any existing files (see "
                f"'{help_command('guides/files')}'). If all machines share the directory, you can "
                "silence this check.",
            )


def _check_search_indexes() -> Iterator[CheckMessage]:
    for alias, config in entries("HAYSTACK_CONNECTIONS").items():
        if config.get("PATH"):
            yield warning(
                "W106",
                f"HAYSTACK_CONNECTIONS[{alias!r}] keeps its search index in a local directory, so "
                "the machines will return different results.",
                "Use a search backend that all machines share. If you update the index on every "
                "machine, you can silence this check.",
            )
