"""System checks for the `ARCHIVE` setting."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage, Tags, register
from django.core.files.storage import FileSystemStorage

from raftdjango.conf import NODE_CHECKS, group_of, replicated_aliases
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error, warning
from raftdjango.utils.files.locations import (
    DirectoryLocation,
    LocationError,
    get_storage,
    is_alias,
)
from raftdjango.utils.files.privacy import (
    PUBLIC_STORAGES,
    exposure_reason,
    open_private_location,
    privacy_advice,
)

if TYPE_CHECKING:
    from django.core.files.storage import Storage

    from raftdjango.utils.files.locations import Location


@register(Tags.compatibility, NODE_CHECKS)
def check_archive(**kwargs: Any) -> list[CheckMessage]:
    """Check that the archive location is private and usable (E018, W005).

    This check does not access remote storage.
    """
    archive = LenientSettings().valid.get("ARCHIVE")
    if not archive:
        return []
    hint = (
        "Set ARCHIVE to the absolute path of a private directory, or to the alias of a dedicated "
        "storage in STORAGES."
    )
    try:
        storage = get_storage(archive) if is_alias(archive) else FileSystemStorage(archive)
        if exposure_reason(storage) and archive not in PUBLIC_STORAGES:
            hint = privacy_advice(storage)
        location = open_private_location(archive)
    except LocationError as exc:
        return [error("E018", f"RAFTDJANGO['ARCHIVE'] cannot be used. {exc}", hint)]
    return _check_group_directories(storage) or _check_usable(location)


def _check_group_directories(storage: Storage) -> list[CheckMessage]:
    """Report the first database whose subdirectory in the archive would be public.

    Each subdirectory is named after the database's group, so a database named "media" can end up
    in `MEDIA_ROOT` even if the archive's root directory is private.
    """
    for alias in replicated_aliases():
        # A malformed OPTIONS value raises AttributeError here and is reported as E017.
        with suppress(AttributeError):
            if reason := exposure_reason(storage, group_of(alias)):
                message = f"RAFTDJANGO['ARCHIVE'] cannot be used for database {alias!r}. {reason}"
                return [error("E018", message, privacy_advice(storage))]
    return []


def _check_usable(location: Location) -> list[CheckMessage]:
    """Warn about a directory that is missing or not writable.

    This is not an error, because the site must keep running while a network file system is down.
    """
    if isinstance(location, DirectoryLocation) and not (
        os.path.isdir(location.root) and os.access(location.root, os.W_OK)  # noqa: PTH112
    ):
        return [
            warning(
                "W005",
                f"RAFTDJANGO['ARCHIVE'] refers to {location.root}, which is not a directory that "
                "the current user can write to.",
                "Create or mount the directory. Nothing will be archived until it is writable.",
            )
        ]
    return []
