"""Checks the setting `ARCHIVE`."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from django.core.checks import CheckMessage, Tags, register
from django.core.files.storage import FileSystemStorage

from raftdjango.archive.errors import ArchiveError
from raftdjango.archive.writing import open_private_location
from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.messages import error, warning
from raftdjango.conf import group_of, replicated_aliases
from raftdjango.fileio.locations import (
    SAFE_LOCATION_ADVICE,
    DirectoryLocation,
    get_storage,
    is_alias,
    unsafe_backend_reason,
)
from raftdjango.fileio.privacy import PUBLIC_STORAGES, exposure_reason, privacy_advice


@register(Tags.compatibility)
def check_archive(**kwargs: Any) -> list[CheckMessage]:
    """Check that the archive's place is private and fit, without calling it (E018, W005, W006)."""
    if not (where := LenientSettings().valid.get("ARCHIVE")):
        return []
    hint = "Name a private folder by its absolute path, or an alias of its own in STORAGES."
    try:
        storage = get_storage(where) if is_alias(where) else FileSystemStorage(where)
        if exposure_reason(storage) and where not in PUBLIC_STORAGES:
            hint = privacy_advice(storage)
        place = open_private_location(where)
    except ArchiveError as refusal:
        return [error("E018", f"RAFTDJANGO['ARCHIVE'] cannot be used. {refusal}", hint)]
    for alias in replicated_aliases():
        # A database that is named "media" has a folder of that name in the archive.
        with suppress(AttributeError):  # Its OPTIONS are wrong, which another check reports.
            if reason := exposure_reason(storage, group_of(alias)):
                message = f"RAFTDJANGO['ARCHIVE'] cannot be used for {alias!r}. {reason}"
                return [error("E018", message, privacy_advice(storage))]
    if reason := unsafe_backend_reason(storage):
        return [
            warning("W006", f"RAFTDJANGO['ARCHIVE'] is not safe. {reason}", SAFE_LOCATION_ADVICE)
        ]
    if isinstance(place, DirectoryLocation) and not (
        os.path.isdir(place.root) and os.access(place.root, os.W_OK)  # noqa: PTH112
    ):
        message = f"RAFTDJANGO['ARCHIVE'] is no folder that this user can write to: {place.root}."
        return [warning("W005", message, "Make it, or mount it. Until then nothing is archived.")]
    return []
