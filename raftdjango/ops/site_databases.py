"""Finds the databases that hold the cache and the uploaded files, also in hand-written settings."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS
from django.utils.module_loading import import_string

from raftdjango.cache import ReplicatedCache
from raftdjango.conf import extra_aliases, group_of, replicated_aliases, storage_databases
from raftdjango.formats.archive.reader import main_group
from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable


def cache_aliases() -> list[str]:
    """Return the aliases of the databases that contain a `ReplicatedCache`."""
    locations = []
    for config in settings.CACHES.values():
        with suppress(ImportError):
            backend = import_string(config.get("BACKEND", ""))
            if isinstance(backend, type) and issubclass(backend, ReplicatedCache):
                locations.append(config.get("LOCATION") or DEFAULT_DB_ALIAS)
    return [alias for alias in replicated_aliases() if alias in locations]


def excludable_aliases() -> list[str]:
    """Return the databases without which a site can be restored or cloned."""
    aliases = {*cache_aliases(), *storage_databases().values(), *extra_aliases()}
    main = main_group(map(group_of, replicated_aliases()))
    return [alias for alias in replicated_aliases() if alias in aliases and group_of(alias) != main]


def check_exclusions(aliases: Iterable[str]) -> None:
    """Raise `UsageError` unless `--exclude` may name these databases."""
    for alias in aliases:
        if alias not in excludable_aliases():
            raise UsageError(
                f"{alias} cannot be excluded, because it is not a separate database for uploaded "
                "files or a cache. Correct or remove --exclude."
            )


def omits_uploads(alias: str) -> bool:
    """Return whether any uploaded files are stored in a database other than this one."""
    return any(database != alias for database in storage_databases().values())
