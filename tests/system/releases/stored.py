"""Packs and unpacks the files that the nodes of an earlier release left on disk."""

from __future__ import annotations

import io
import json
import os
import tarfile
from pathlib import Path
from typing import Any

SETTINGS = "tests.system.releases.shop.settings"
BROKER_SETTINGS = "tests.system.releases.shop.broker_settings"
BACKUP_SETTINGS = "tests.system.releases.shop.backup_settings"
BACKUP_ALIASES = ["default", "other"]
STORED_JOB = ("--name", "report", "--every", "999999d")
"""The `raftonce` options of a job whose interval is so long that it is never due again."""
METADATA = "facts.json"
"""The data that the release itself read from its database, with the log indexes."""
FILES_WITH_PATHS = ("database-path", ".lock")
"""The suffixes of the files that contain the path of the nodes' directory."""
PLACEHOLDER_DIRECTORY = b"/srv"
"""The placeholder that replaces the nodes' directory in the stored files."""
WHOLE_SIZE = "RAFTDJANGO.size"
"""The header that records a file's size including its trailing zeros."""


def has(release: str, since: str) -> bool:
    """Return whether a release has the features that were added in release `since`."""
    return [*map(int, release.split("."))] >= [*map(int, since.split("."))]


def archive_of(release: str) -> Path:
    return Path(__file__).with_name("files") / f"{release}.tar.xz"


def pack(release: str, files: dict[str, bytes], metadata: dict[str, Any]) -> None:
    files = files | {METADATA: json.dumps(metadata, indent=1).encode()}
    archive_of(release).parent.mkdir(exist_ok=True)
    with tarfile.open(archive_of(release), "w:xz") as archive:
        # Keep the nodes' copies of each file next to each other, which improves compression.
        for name in sorted(files, key=lambda name: name.split("/")[::-1]):
            # Most of a log is reserved space, which would take seconds to unpack.
            member = tarfile.TarInfo(name)
            content = files[name].rstrip(b"\0")
            member.size = len(content)
            member.pax_headers = {WHOLE_SIZE: str(len(files[name]))}
            archive.addfile(member, io.BytesIO(content))


def unpack(release: str, directory: Path) -> dict[str, Any]:
    """Write a release's files into a directory, and return their metadata."""
    with tarfile.open(archive_of(release)) as archive:
        for member in archive:
            path = directory / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
            os.truncate(path, int(member.pax_headers[WHOLE_SIZE]))
            if path.name.endswith(FILES_WITH_PATHS):
                path.write_bytes(path.read_bytes().replace(PLACEHOLDER_DIRECTORY, bytes(directory)))
    return json.loads((directory / METADATA).read_text())


def archived_index(archive: Path) -> int:
    """Return the last log index in an `ARCHIVE` directory, based on the file names."""
    return max((int(path.name.split("_")[1]) for path in archive.rglob("*.entries")), default=0)
