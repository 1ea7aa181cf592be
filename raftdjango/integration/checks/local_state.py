"""System checks for data that stays in one process or on one machine of a cluster."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Tags
from django.core.files.storage import FileSystemStorage
from django.db import router
from django.db.models import FileField

from raftdjango.conf import ENGINE, SERVER_CHECKS
from raftdjango.integration.checks.backend_classes import entries, extends
from raftdjango.integration.checks.lenient_settings import LenientSettings, has_several_machines
from raftdjango.integration.checks.messages import configure_hint, error, replacement_hint, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.integration.checks.servers import cache_server
from raftdjango.utils.advice import command
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.models import Model

MEMORY_CACHE = "django.core.cache.backends.locmem."
FILE_CACHES = ("django.core.cache.backends.filebased.", "diskcache.")
ROUTER = "raftdjango.routers.ReplicatedRouter"
SESSIONS = "django.contrib.sessions.backends"
WITHOUT_WRITES = (":memory:", "mode=memory", "mode=ro", "immutable=1")
"""The parts of a SQLite database's `NAME` that show that it stores no writes."""
STORAGES_WITHOUT_UPLOADS = ("staticfiles", "compressor", "compressor-offline", "dbbackup")


@register_by_level(Tags.compatibility, SERVER_CHECKS)
def check_local_state(**kwargs: Any) -> list[CheckMessage]:
    """Report data that the machines don't share (W055, W101-W106)."""
    if not has_several_machines():
        return []
    return [
        *_check_caches(),
        *_check_sessions(),
        *_check_channel_layers(),
        *_check_databases(),
        *_check_uploads(),
        *_check_storages(),
        *_check_search_indexes(),
    ]


def _check_caches() -> Iterator[CheckMessage]:
    for alias, config in entries("CACHES").items():
        hint = (
            f"{replacement_hint('CACHES', alias)} If the project does not use this cache, or its "
            "values never change, you can silence this check."
        )
        if extends(config.get("BACKEND"), *FILE_CACHES):
            yield error("W101", _describe_local_cache(alias, "machine"), hint)
        elif extends(config.get("BACKEND"), MEMORY_CACHE):
            # Every project has such a cache by default, and a web server's workers never share it.
            yield warning("W101", _describe_local_cache(alias, "process"), hint)


def _describe_local_cache(alias: str, scope: str) -> str:
    return (
        f"Each {scope} has its own copy of CACHES[{alias!r}]. A value that is changed or deleted "
        "in one copy remains in the others, and rate limits are counted separately."
    )


def _is_local_cache(alias: str) -> bool:
    config = entries("CACHES").get(alias, {})
    server = cache_server(alias, config)
    return server.is_local if server else extends(config.get("BACKEND"), MEMORY_CACHE, *FILE_CACHES)


def _check_sessions() -> Iterator[CheckMessage]:
    store = f"{settings.SESSION_ENGINE}.SessionStore"
    alias = settings.SESSION_CACHE_ALIAS
    if extends(store, f"{SESSIONS}.file."):
        yield error(
            "W102",
            "SESSION_ENGINE stores sessions in local files, so a user is logged in on only one "
            "machine.",
            f"Set SESSION_ENGINE = '{SESSIONS}.db'.",
        )
    elif extends(store, f"{SESSIONS}.cache.", f"{SESSIONS}.cached_db.") and _is_local_cache(alias):
        yield error(
            "W102",
            f"SESSION_ENGINE keeps sessions in CACHES[{alias!r}], which the machines don't share. "
            "Users can lose their session data, or stay logged in after they log out.",
            f"{replacement_hint('CACHES', alias)} Alternatively, set SESSION_ENGINE = "
            f"'{SESSIONS}.db'.",
        )


def _check_channel_layers() -> Iterator[CheckMessage]:
    for alias, config in entries("CHANNEL_LAYERS").items():
        if extends(config.get("BACKEND"), "channels.layers.InMemoryChannelLayer"):
            yield error(
                "W103",
                f"CHANNEL_LAYERS[{alias!r}] is an in-memory layer, so a message reaches only the "
                "consumers in the process that sent it.",
                replacement_hint("CHANNEL_LAYERS", alias),
            )


def _check_databases() -> Iterator[CheckMessage]:
    # With this router, the project has chosen which models to replicate.
    if any(extends(type(item), ROUTER) for item in router.routers):
        return
    for alias in filter(_is_local_database, entries("DATABASES")):
        yield error(
            "W104",
            f"DATABASES[{alias!r}] is a SQLite database that is not replicated. Each machine "
            "will see only its own writes.",
            f"Set DATABASES[{alias!r}]['ENGINE'] = {ENGINE!r}, and adopt any existing data (see "
            f"'{help_command('guides/bare-setup/replicate-a-second-database')}'). If the site "
            "only reads this database, or if each machine is meant to have its own rows, you can "
            "silence this check.",
        )


def _is_local_database(alias: str) -> bool:
    """Return whether a database is a writable SQLite file that is not replicated."""
    config = entries("DATABASES").get(alias, {})
    wrapper = f"{config.get('ENGINE')}.base.DatabaseWrapper"
    if extends(wrapper, ENGINE) or any(word in str(config.get("NAME")) for word in WITHOUT_WRITES):
        return False
    return extends(wrapper, "django.db.backends.sqlite3.")


def _check_uploads() -> Iterator[CheckMessage]:
    if names := [str(field) for field in local_file_fields() if _has_shared_rows(field.model)]:
        yield error(
            "W055",
            f"Files uploaded to {', '.join(names)} are stored in a local directory, which is not "
            "replicated. Each file will be available only on the machine that received it.",
            f"{configure_hint('uploads=True')} Choose which files are public (see "
            f"'{help_command('guides/files')}'). Then restart the raftnodes, and import any "
            f"existing files on each machine with '{command('manage', 'raftfiles', 'import')}'. "
            "On servers, a deploy does both for you. An object store works too. If a field has "
            "its own storage, change that storage. If all machines share the directory, or "
            "nothing is ever uploaded, you can silence this check.",
        )


def _has_shared_rows(model: type[Model]) -> bool:
    with suppress(Exception):  # A router may require a current request, tenant or shard.
        return not _is_local_database(router.db_for_write(model))
    return True


def fields_with_local_files() -> list[str]:
    return list(map(str, local_file_fields()))


def local_file_fields() -> list[FileField]:
    return [
        field
        for model in apps.get_models()
        for field in model._meta.local_fields
        if isinstance(field, FileField) and _uses_file_system(field)
    ]


def _uses_file_system(field: FileField) -> bool:
    try:
        return isinstance(field.storage, FileSystemStorage)
    except Exception:
        # `isinstance()` loads the lazy default storage, which fails if it is misconfigured. Django
        # raises the same error when the project first uses the storage.
        return False


def _check_storages() -> Iterator[CheckMessage]:
    options = LenientSettings().raw
    ignored = [*STORAGES_WITHOUT_UPLOADS, options.get("ARCHIVE"), options.get("BACKUPS")]
    if fields_with_local_files():
        ignored.append("default")  # W055 has the same advice.
    for alias, config in entries("STORAGES").items():
        # Every project has a default storage, but a project that uses it also sets its directory.
        if alias in ignored or not (config.get("OPTIONS") or settings.MEDIA_ROOT):
            continue
        if extends(config.get("BACKEND"), "django.core.files.storage.filesystem."):
            # Without a `FileField`, nothing shows that the site saves a file and reads it later.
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
            yield error(
                "W106",
                f"HAYSTACK_CONNECTIONS[{alias!r}] keeps its search index in a local directory, so "
                "the machines will return different results.",
                "Use a search backend that all machines share. If you update the index on every "
                "machine, you can silence this check.",
            )
