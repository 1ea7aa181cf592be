"""`manage.py raftfiles`: copy files between a directory and a `ReplicatedStorage`."""

from __future__ import annotations

import os
import shutil
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

from django.core.exceptions import SuspiciousFileOperation
from django.core.files import File

from raftdjango.consistency import linearizable
from raftdjango.storage.bucket import normalize_name
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.transfer import digest_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.storage.bucket import Bucket


class Outcome(Enum):
    """The outcome of copying one file. The values are the labels in the command's summary."""

    COPIED = "copied"
    UNCHANGED = "unchanged"
    SKIPPED = "skipped"


class FileSkipped(Exception):
    """A file cannot be copied. The message gives the reason."""


Result = tuple[str, Outcome, str | None]
"""The result for one file: its name, the outcome, and the reason for skipping it, if any."""


def import_directory(directory: Path, bucket: Bucket, *, overwrite: bool) -> Iterator[Result]:
    """Copy a directory tree into the storage, using each file's relative path as its name."""
    walk_errors: list[OSError] = []
    for parent, directories, files in os.walk(directory, onerror=walk_errors.append):
        links = [name for name in directories if Path(parent, name).is_symlink()]
        directories.sort()
        for path in sorted(Path(parent, name) for name in files + links):
            name = path.relative_to(directory).as_posix()
            yield _try_copy(name, _import_file, path, name, bucket, overwrite=overwrite)
    for error in walk_errors:
        yield str(error.filename), Outcome.SKIPPED, str(error.strerror)


def _import_file(path: Path, name: str, bucket: Bucket, *, overwrite: bool) -> Outcome:
    if path.is_symlink() or not path.is_file():
        raise FileSkipped(
            "Symbolic links and special files are not supported. Replace the file with a regular "
            "copy of its contents."
        )
    if normalize_name(name) != name:
        raise FileSkipped("File names in the storage cannot contain a backslash.")
    if bucket.exists(name):
        if bucket.find(name).sha256 == digest_of(path, no_progress).hex():
            return Outcome.UNCHANGED
        if not overwrite:
            raise FileSkipped(
                "A different file with this name already exists in the storage. Use --overwrite "
                "to replace it."
            )
    with path.open("rb") as file:
        bucket.store(name, File(file), modified=path.stat().st_mtime)
    return Outcome.COPIED


def export_directory(directory: Path, bucket: Bucket, *, overwrite: bool) -> Iterator[Result]:
    """Copy all files from the storage into a directory."""
    # Perform a consistent read so that the local database catches up before the files are listed.
    with linearizable(bucket.database):
        bucket.tables.is_directory("")
    for name in bucket.tables.names("", recursive=True):
        yield _try_copy(name, _export_file, directory / name, name, bucket, overwrite=overwrite)


def _export_file(path: Path, name: str, bucket: Bucket, *, overwrite: bool) -> Outcome:
    file = bucket.find(name)
    if path.exists():
        if digest_of(path, no_progress).hex() == file.sha256:
            return Outcome.UNCHANGED
        if not overwrite:
            raise FileSkipped(
                "A different file with this name already exists in the directory. Use --overwrite "
                "to replace it."
            )
    if not path.parent.is_dir():
        durable.make_directory(path.parent, 0o777, parents=True)
    with durable.replacing(path, path.with_name(f".{file.content}.part")) as temporary_path:
        with unsynced.open_file(temporary_path, "wb", 0o666) as target:
            shutil.copyfileobj(bucket.read(file), target)
        os.utime(temporary_path, (file.modified, file.modified))
    return Outcome.COPIED


def _try_copy(
    name: str, copy: Callable[..., Outcome], *arguments: object, overwrite: bool
) -> Result:
    try:
        return name, copy(*arguments, overwrite=overwrite), None
    except OSError as error:
        return name, Outcome.SKIPPED, error.strerror or str(error)
    except (FileSkipped, SuspiciousFileOperation) as error:
        return name, Outcome.SKIPPED, str(error)
