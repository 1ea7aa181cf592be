"""Makes django-compressor build its files during a deploy, because a release is read-only."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.init.text import literal

if TYPE_CHECKING:
    from raftdjango.init.info import SettingsInfo

BUILD_COMMANDS = ["manage.py collectstatic", "manage.py compress"]
OFFLINE_NOTE = (
    "django-compressor cannot write to a deployed release, so production now uses offline "
    "compression. If a {% compress %} block uses template variables, list their values in "
    "COMPRESS_OFFLINE_CONTEXT."
)


def plan_compression(settings: SettingsInfo, root: Path) -> tuple[list[str], list[str]]:
    """Return the lines to add to the production settings, and the notes for the user."""
    # The command `compress` fails if no template has the tag.
    if settings.compression is None or not _uses_tag(root):
        return [], []
    lines = [
        'COMPRESS_CSS_HASHING_METHOD = "content"  # All machines must produce the same files.',
        f'RAFTDJANGO["DEPLOY"]["BUILD"] = {literal(BUILD_COMMANDS)}  # noqa: F405',
    ]
    if settings.compression == "offline":
        return lines, []
    return ["COMPRESS_OFFLINE = True", *lines], [OFFLINE_NOTE]


def _uses_tag(root: Path) -> bool:
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = set(subdirectories) - {".git", "node_modules", "site-packages"}
        templates = [Path(directory, name) for name in names if name.endswith(".html")]
        if any(path.is_file() and b"endcompress" in path.read_bytes() for path in templates):
            return True
    return False
