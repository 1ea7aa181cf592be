"""Detects the type of the file passed to `raftctl restore`, and decompresses the file if needed."""

from __future__ import annotations

import bz2
import gzip
import lzma
import re
import zlib
from contextlib import contextmanager
from typing import IO, TYPE_CHECKING, Any

from django.utils.translation import gettext, gettext_lazy

from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.transfer import CHUNK_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from raftdjango.utils.files.progress import ProgressCallback

SQLITE_HEADER = b"SQLite format 3\0"
SAMPLE_BYTES = 4096
DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}
UNSUPPORTED_TYPE_MESSAGES = {
    rb"\Z": gettext_lazy("%(path)s is empty. Specify a file that contains a SQLite database."),
    rb"PK\x03\x04|7z\xbc\xaf|.{257}ustar": gettext_lazy(
        "%(path)s is a zip, 7z or tar archive, not a SQLite database. Extract the archive and "
        "specify the extracted database file. If it contains several databases, specify their "
        "directory and --all."
    ),
    rb"\x28\xb5\x2f\xfd|\x04\x22\x4d\x18": gettext_lazy(
        "%(path)s is compressed with zstd or lz4. These formats are not supported, so decompress "
        "the file first."
    ),
    rb"\x37\x7f\x06[\x82\x83]": gettext_lazy(
        "%(path)s is a write-ahead log, not a SQLite database. Specify the database file, which "
        "has the same name without the -wal suffix."
    ),
    rb"PGDMP|.*?-- (PostgreSQL database( cluster)?|MySQL|MariaDB) dump": gettext_lazy(
        "%(path)s is a PostgreSQL or MySQL dump, not a SQLite database. To create a SQLite file "
        "from the running database, run 'raftdjango convert FILE' with the old settings."
    ),
    rb"(\xef\xbb\xbf)?\s*(--|/\*|(?i:PRAGMA|BEGIN|CREATE|INSERT|DROP)\b)": gettext_lazy(
        "%(path)s is an SQL dump, not a SQLite database. Load it into a new database with the "
        "following command, and then specify new.sqlite3 instead: python -c "
        "\"import os, sqlite3, sys; os.umask(0o077); sqlite3.connect('new.sqlite3')"
        '.executescript(sys.stdin.buffer.read().decode())" < UNCOMPRESSED_DUMP'
    ),
    rb'\s*\[?\s*\{\s*"model"|- model:|.*?<django-objects': gettext_lazy(
        "%(path)s is a Django fixture, not a SQLite database. Load it with the management command "
        "loaddata."
    ),
}
"""Error messages for unsupported file types, keyed by a regular expression for the file header."""


def check_file_type(source: Path) -> bool:
    """Check that `source` contains a SQLite database, and return whether the file is compressed."""
    with open_content(source) as (content, file):
        sample = content.read(SAMPLE_BYTES)
    if sample.startswith(SQLITE_HEADER):
        return content is not file
    for pattern, message in UNSUPPORTED_TYPE_MESSAGES.items():
        if re.match(pattern, sample, re.DOTALL):
            raise OperationAborted(message % {"path": source})
    raise OperationAborted(
        gettext(
            "%(path)s is not a SQLite database, or it is encrypted. Specify one of the site's "
            "backups, or the database file of a Django project."
        )
        % {"path": source}
    )


def unpack(source: Path, progress: ProgressCallback) -> Iterator[bytes]:
    """Yield the decompressed content of a file in chunks."""
    with open_content(source) as (content, file):
        size = source.stat().st_size
        while data := content.read(CHUNK_BYTES):
            progress(file.tell(), size)
            yield data


@contextmanager
def open_content(source: Path) -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    """Open a file, and yield a stream of its decompressed content together with the raw file."""
    try:
        with source.open("rb") as file:
            opener = _find_decompressor(file.peek())
            with opener(file) if opener else file as content:
                yield content, file
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise OperationAborted(
            gettext("%(path)s cannot be read: %(error)s.")
            % {"path": source, "error": getattr(error, "strerror", None) or error}
        ) from error


def _find_decompressor(header: bytes) -> Callable[[IO[bytes]], Any] | None:
    """Return the decompressor for a file with this header, or None for an uncompressed file."""
    for magic_number, opener in DECOMPRESSORS.items():
        if header.startswith(magic_number):
            return opener
    return None
