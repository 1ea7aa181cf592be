"""Checks the setting `ARCHIVE`."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage, Tags, register

from raftdjango.archive.errors import ArchiveError
from raftdjango.archive.writing import open_private_place
from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.messages import error, warning
from raftdjango.files.places import Folder

if TYPE_CHECKING:
    from collections.abc import Sequence

    from django.apps import AppConfig


@register(Tags.compatibility)
def check_archive(
    app_configs: Sequence[AppConfig] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Check that the archive's place is private, without calling a storage (E018, W005)."""
    if not (where := LenientSettings().valid.get("ARCHIVE")):
        return []
    try:
        place = open_private_place(where)
    except ArchiveError as refusal:
        hint = "Name a private folder by its absolute path, or an alias of its own in STORAGES."
        return [error("E018", f"RAFTDJANGO['ARCHIVE'] cannot be used. {refusal}", hint)]
    if isinstance(place, Folder) and not (
        os.path.isdir(place.root) and os.access(place.root, os.W_OK)  # noqa: PTH112
    ):
        message = f"RAFTDJANGO['ARCHIVE'] is no folder that this user can write to: {place.root}."
        return [warning("W005", message, "Make it, or mount it. Until then nothing is archived.")]
    return []
