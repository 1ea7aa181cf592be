"""System checks for `BACKUPS`, `ARCHIVE` and the storage backends that hold them."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage, Tags, register
from django.core.files.storage import FileSystemStorage

from raftdjango.conf import NODE_CHECKS, group_of, replicated_aliases
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.local_state import fields_with_local_files
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files.locations import (
    SAFE_LOCATION_ADVICE,
    DirectoryLocation,
    LocationError,
    get_storage,
    is_alias,
    open_location,
    unsafe_backend_reason,
)
from raftdjango.utils.files.privacy import (
    PUBLIC_STORAGES,
    exposure_reason,
    open_private_location,
    privacy_advice,
)
from raftdjango.utils.manual import help_command, see_help

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.files.storage import Storage

    from raftdjango.utils.files.locations import Location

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


@register_by_level(Tags.compatibility)
def check_one_machine(**kwargs: Any) -> list[CheckMessage]:
    """Report backups (W112) and uploads (W113) that would be lost with the only machine."""
    settings = LenientSettings()
    if len(settings.nodes) > 1 or not deploy_settings().is_set:
        return []
    return [*_check_backup_locations(settings), *_check_uploads(settings)]


def _check_backup_locations(settings: LenientSettings) -> Iterator[CheckMessage]:
    # A deploy notices a missing mount by comparing the machines, which requires at least two.
    local_devices = {_device_of("/"), _device_of(settings.data_dir() or "/")}
    for key in ("ARCHIVE", "BACKUPS"):
        location = str(settings.valid.get(key, ""))
        if location.startswith("/") and _device_of(location) in local_devices:
            yield warning(
                "W112",
                f"RAFTDJANGO[{key!r}] is on the disk of the site's only machine, so it would be "
                "lost together with the databases.",
                "Pass backups='s3://BUCKET' to configure_production(), or mount a network file "
                f"system that contains {location}. {see_help('guides/backups')}",
            )


def _device_of(path: str | Path) -> int | None:
    """Return the device on which a path is, or would be created."""
    for candidate in (Path(path), *Path(path).parents):
        try:
            return candidate.stat().st_dev
        except FileNotFoundError:
            continue
        except OSError:
            break
    return None


def _check_uploads(settings: LenientSettings) -> Iterator[CheckMessage]:
    has_backups = settings.raw.get("ARCHIVE") or settings.raw.get("BACKUPS")
    if has_backups and (field_names := fields_with_local_files()):
        yield error(
            "W113",
            f"Files uploaded to {', '.join(field_names)} are stored in a local directory, which "
            "the backups don't include. They would be lost with the site's only machine.",
            "Pass uploads=True to configure(), or use an object store (see "
            f"'{help_command('guides/files')}'). If you back up the directory yourself, you can "
            "silence this check.",
        )
