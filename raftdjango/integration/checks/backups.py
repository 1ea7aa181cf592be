"""System checks for the `BACKUPS` setting, and for the storage backends that hold backups."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.core.checks import CheckMessage, Tags, register
from django.core.files.storage import FileSystemStorage

from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error, warning
from raftdjango.utils.files.locations import (
    SAFE_LOCATION_ADVICE,
    DirectoryLocation,
    LocationError,
    get_storage,
    is_alias,
    open_location,
    unsafe_backend_reason,
)
from raftdjango.utils.files.privacy import PUBLIC_STORAGES, exposure_reason, privacy_advice

LOCATION_HINT = (
    "Set BACKUPS to the absolute path of a private directory, or to the alias of a dedicated "
    "storage in STORAGES."
)


@register(Tags.compatibility)
def check_backups(**kwargs: Any) -> list[CheckMessage]:
    """Check that the backup location is private and usable (E019, W007).

    This check does not access remote storage.
    """
    backups = LenientSettings().valid.get("BACKUPS")
    if not backups:
        return []
    if not is_alias(backups) and not Path(backups).is_absolute():
        return [_unusable(f"{backups} is neither an alias in STORAGES nor an absolute path.")]
    if backups in PUBLIC_STORAGES:
        return [_unusable(f"The files in the storage {backups} are publicly accessible.")]
    try:
        storage = get_storage(backups) if is_alias(backups) else FileSystemStorage(backups)
    except LocationError as exc:
        return [_unusable(str(exc))]
    if reason := exposure_reason(storage):
        reason = f"Backups contain passwords and sessions, so they must be private. {reason}"
        return [_unusable(reason, privacy_advice(storage))]
    return _check_directory(backups)


@register(Tags.compatibility)
def check_backup_backends(**kwargs: Any) -> list[CheckMessage]:
    """Report a storage backend that can corrupt the archive (W006) or the backups (W008)."""
    messages = []
    if problem := _describe_unsafe_backend("ARCHIVE"):
        messages.append(error("W006", problem, SAFE_LOCATION_ADVICE))
    if problem := _describe_unsafe_backend("BACKUPS"):
        messages.append(error("W008", problem, SAFE_LOCATION_ADVICE))
    return messages


def _describe_unsafe_backend(key: str) -> str | None:
    location = LenientSettings().valid.get(key, "")
    with suppress(LocationError):  # This is reported as E018 or E019.
        if is_alias(location) and (reason := unsafe_backend_reason(get_storage(location))):
            return f"RAFTDJANGO[{key!r}] uses an unsafe storage backend. {reason}"
    return None


def _check_directory(backups: str | Path) -> list[CheckMessage]:
    location = open_location(backups)
    if isinstance(location, DirectoryLocation) and not (
        os.path.isdir(location.root) and os.access(location.root, os.W_OK)  # noqa: PTH112
    ):
        message = (
            f"RAFTDJANGO['BACKUPS'] refers to {location.root}, which is not a directory that the "
            "current user can write to."
        )
        hint = "Create or mount the directory. This machine makes no backups until it is writable."
        return [warning("W007", message, hint)]
    return []


def _unusable(reason: str, hint: str = LOCATION_HINT) -> CheckMessage:
    return error("E019", f"RAFTDJANGO['BACKUPS'] cannot be used. {reason}", hint)
