"""Describes the uploads that a backup or a restore point omits."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.lists import format_list

if TYPE_CHECKING:
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.uploads import MissingUpload, UploadReport

MISSING_FILES_SHOWN_MAX = 1000
"""This is high, because the list is the only record of the files that a restore leaves missing."""


def print_uploads(dialog: Dialog, uploads: UploadReport) -> None:
    """Name the files that were found elsewhere, and warn about those that remain missing."""
    if uploads.fetched:
        dialog.say(
            f"Uploaded files that the backup or restore point omits: {len(uploads.fetched):,}\n"
            f"{format_list(_describe(uploads.fetched))}\n"
            "These files will be added from the archive, the current uploads or another backup."
        )
    for error in uploads.errors:
        dialog.warn(f"The search for missing uploads is incomplete. {escape_unprintable(error)}")
    if uploads.missing:
        row_count = sum(item.rows for item in uploads.missing)
        dialog.warn(
            f"Rows whose uploaded file will be missing: {row_count:,}\n"
            f"{format_list(_describe(uploads.missing), MISSING_FILES_SHOWN_MAX)}\n"
            "If you need these files, choose another backup or restore point, or upload them again "
            "afterward."
        )


def _describe(uploads: list[MissingUpload]) -> list[str]:
    return [f"{item.name} ({item.field})" for item in uploads]
