"""`manage.py raftfiles`: copies files between a folder and a `ReplicatedStorage`."""

from __future__ import annotations

import os
import shutil
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

from django.core.exceptions import SuspiciousFileOperation
from django.core.files import File

from raftdjango.consistency import linearizable
from raftdjango.fileio.durable import replacing
from raftdjango.fileio.progress import no_progress
from raftdjango.fileio.transfer import digest_of
from raftdjango.storage.bucket import normalize_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.storage.bucket import Bucket


class Outcome(Enum):
    """What has become of one file. The values are what the command counts."""

    COPIED = "copied"
    SAME = "were there already"
    LEFT_OUT = "left out"


class LeftOut(Exception):
    """A file is not copied, for the reason in the message."""


Result = tuple[str, Outcome, str]
"""A file's name, what has become of it, and why it was left out."""


def import_folder(directory: Path, bucket: Bucket, *, overwrite: bool) -> Iterator[Result]:
    """Copy all files below a folder into the storage, under the names that they have there."""
    unreadable: list[OSError] = []
    for parent, directories, files in os.walk(directory, onerror=unreadable.append):
        links = [name for name in directories if Path(parent, name).is_symlink()]
        directories.sort()
        for path in sorted(Path(parent, name) for name in files + links):
            name = path.relative_to(directory).as_posix()
            yield _attempt(name, _import_file, path, name, bucket, overwrite=overwrite)
    for error in unreadable:
        yield str(error.filename), Outcome.LEFT_OUT, str(error.strerror)


def _import_file(path: Path, name: str, bucket: Bucket, *, overwrite: bool) -> Outcome:
    if path.is_symlink() or not path.is_file():
        raise LeftOut("it is a link or a special file; copy what it stands for in its place")
    if normalize_name(name) != name:
        raise LeftOut("a name in the storage cannot have a backslash")
    if bucket.exists(name):
        if bucket.find(name).sha256 == digest_of(path, no_progress).hex():
            return Outcome.SAME
        if not overwrite:
            raise LeftOut("the storage has another file of this name; --overwrite replaces it")
    with path.open("rb") as file:
        bucket.store(name, File(file), modified=path.stat().st_mtime)
    return Outcome.COPIED


def export_folder(directory: Path, bucket: Bucket, *, overwrite: bool) -> Iterator[Result]:
    """Copy all files of the storage into a folder."""
    with linearizable(bucket.database):
        bucket.tables.is_directory("")  # This machine catches up.
    for name in bucket.tables.names("", recursive=True):
        yield _attempt(name, _export_file, directory / name, name, bucket, overwrite=overwrite)


def _export_file(path: Path, name: str, bucket: Bucket, *, overwrite: bool) -> Outcome:
    file = bucket.find(name)
    if path.exists():
        if digest_of(path, no_progress).hex() == file.sha256:
            return Outcome.SAME
        if not overwrite:
            raise LeftOut("the folder has another file of this name; --overwrite replaces it")
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path, path.with_name(f".{file.content}.part"), sync=False) as part:
        with part.open("wb") as target:
            shutil.copyfileobj(bucket.read(file), target)
        os.utime(part, (file.modified, file.modified))
    return Outcome.COPIED


def _attempt(
    name: str, copy: Callable[..., Outcome], *arguments: object, overwrite: bool
) -> Result:
    try:
        return name, copy(*arguments, overwrite=overwrite), ""
    except OSError as error:
        return name, Outcome.LEFT_OUT, error.strerror or str(error)
    except (LeftOut, SuspiciousFileOperation) as error:
        return name, Outcome.LEFT_OUT, str(error)
