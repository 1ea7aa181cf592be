"""Writes the uploads in a backup's databases as ordinary files, for `backup --uploads`.

It reads only the backup, so it needs no node, and works for a backup of any time or release. The
stored names come from visitors, so none of them is trusted to stay inside the directory.
"""

from __future__ import annotations

import hashlib
import os
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from django.core.exceptions import SuspiciousFileOperation

from raftdjango.formats.sql.schema import has_table
from raftdjango.ops.errors import OperationAborted
from raftdjango.storage.bucket import normalize_name
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.space import FULL_ERRNOS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

_FILES_SQL = f"SELECT bucket, name, content, sha256, modified FROM {FILE_TABLE}"
_CHUNKS_SQL = f"SELECT data FROM {CHUNK_TABLE} WHERE content = ? ORDER BY start"


class _Upload(NamedTuple):
    bucket: str
    name: str
    content: str
    sha256: str
    modified: float


class _UploadSkipped(Exception):
    """An upload cannot be written. The message gives the reason."""


def write_uploads(
    databases: Mapping[str, Path], directory: Path
) -> Iterator[tuple[str, str | None]]:
    """Write each upload to `BUCKET/NAME` in a new directory.

    Yield that path, together with the reason if the upload could not be written. Each database has
    its own buckets, so if several databases have uploads, the path begins with the alias.
    """
    with_uploads = {alias: path for alias, path in databases.items() if _has_uploads(path)}
    durable.make_directory(directory)
    for alias, path in with_uploads.items():
        prefix = f"{alias}/" if len(with_uploads) > 1 else ""
        with closing(_connect(path)) as database:
            for upload in map(_Upload._make, database.execute(_FILES_SQL)):
                name = f"{prefix}{upload.bucket}/{upload.name}"
                yield name, _try_write(database, upload, directory, name)


def _connect(path: Path) -> sqlite3.Connection:
    # Without `immutable`, SQLite could create a -wal file in the backup's directory.
    return sqlite3.connect(f"{path.absolute().as_uri()}?immutable=1", uri=True)


def _has_uploads(path: Path) -> bool:
    with closing(_connect(path)) as database:
        return has_table(database, FILE_TABLE) and bool(database.execute(_FILES_SQL).fetchone())


def _try_write(
    database: sqlite3.Connection, upload: _Upload, directory: Path, name: str
) -> str | None:
    """Write an upload, or return the reason why it cannot be written."""
    try:
        if normalize_name(name) != name:
            return "Its name is not a plain relative path."
        _write(database, upload, directory / name)
    except FileExistsError:
        return "Another upload has a name that this file system treats as the same."
    except OSError as error:
        if error.errno in FULL_ERRNOS:
            raise OperationAborted(
                f"The uploads in {directory} are incomplete, because the disk is full. Free some "
                "space, and run the command again with new directories."
            ) from error
        return f"{error.strerror}."
    except (_UploadSkipped, SuspiciousFileOperation) as error:
        return str(error)
    return None


def _write(database: sqlite3.Connection, upload: _Upload, path: Path) -> None:
    if not path.parent.is_dir():
        durable.make_directory(path.parent, 0o777, parents=True)
    if os.path.lexists(path):
        raise FileExistsError
    digest = hashlib.sha256()
    # The name is random, so that it cannot be the name of another upload.
    with durable.replacing(path, path.with_name(f".{os.urandom(8).hex()}.part")) as temporary_path:
        with unsynced.open_file(temporary_path, "xb", 0o666) as file:
            for (data,) in database.execute(_CHUNKS_SQL, [upload.content]):
                digest.update(data)
                file.write(data)
        if digest.hexdigest() != upload.sha256:
            raise _UploadSkipped("Its content does not match its checksum.")
        os.utime(temporary_path, (upload.modified, upload.modified))
