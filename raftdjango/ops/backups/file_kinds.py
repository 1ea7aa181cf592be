"""Tells what kind of file `raftctl restore` was given, and unpacks a compressed database."""

from __future__ import annotations

import bz2
import gzip
import lzma
import re
import zlib
from contextlib import contextmanager
from typing import IO, TYPE_CHECKING, Any

from django.utils.translation import gettext, gettext_lazy

from raftdjango.fileio.transfer import CHUNK_BYTES
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from raftdjango.fileio.progress import Progress

HEADER = b"SQLite format 3\0"
SAMPLE_BYTES = 4096
COMPRESSIONS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}
OTHER_KINDS = {
    rb"\Z": gettext_lazy("it is empty. Name another file."),
    rb"PK\x03\x04|7z\xbc\xaf|.{257}ustar": gettext_lazy(
        "it is an archive. Unpack it, and name the database that is in it."
    ),
    rb"\x28\xb5\x2f\xfd|\x04\x22\x4d\x18": gettext_lazy(
        "it is compressed with zstd or lz4. Unpack it first."
    ),
    rb"\x37\x7f\x06[\x82\x83]": gettext_lazy(
        "it is a write-ahead log. Name the database beside it, whose name lacks -wal."
    ),
    rb"PGDMP|.*?-- (PostgreSQL database( cluster)?|MySQL|MariaDB) dump": gettext_lazy(
        "it is a dump of PostgreSQL or MySQL. Move such data with manage.py dumpdata and loaddata."
    ),
    rb"(\xef\xbb\xbf)?\s*(--|/\*|(?i:PRAGMA|BEGIN|CREATE|INSERT|DROP)\b)": gettext_lazy(
        "it is an SQL dump. Let SQLite execute it in a new database, and name that: python -c "
        "\"import os, sqlite3, sys; os.umask(0o077); sqlite3.connect('new.sqlite3')"
        '.executescript(sys.stdin.buffer.read().decode())" < UNCOMPRESSED_DUMP'
    ),
    rb'\s*\[?\s*\{\s*"model"|- model:|.*?<django-objects': gettext_lazy(
        "it is a fixture of dumpdata. Load it with manage.py loaddata."
    ),
}
"""What to say about a file that is no database, by a pattern of its first bytes."""


def check_kind(source: Path) -> bool:
    """Refuse a file that holds no SQLite database, and return whether it is compressed."""
    with _content(source) as (content, file):
        sample = content.read(SAMPLE_BYTES)
    if sample.startswith(HEADER):
        return content is not file
    for pattern, reason in OTHER_KINDS.items():
        if re.match(pattern, sample, re.DOTALL):
            raise OperationAborted(
                gettext("%(path)s is no SQLite database: %(why)s") % {"path": source, "why": reason}
            )
    raise OperationAborted(
        gettext(
            "%(path)s is no SQLite database, or it is encrypted. Name a file that manage.py "
            "raftctl backup has written, or the database file of a Django project."
        )
        % {"path": source}
    )


def unpack(source: Path, progress: Progress) -> Iterator[bytes]:
    """Yield the content of a compressed file in chunks."""
    with _content(source) as (content, file):
        size = source.stat().st_size
        while data := content.read(CHUNK_BYTES):
            progress(file.tell(), size)
            yield data


@contextmanager
def _content(source: Path) -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    """Open a file, and return its uncompressed content and the file itself."""
    try:
        with source.open("rb") as file:
            first = file.peek()
            opener = next(
                (how for mark, how in COMPRESSIONS.items() if first.startswith(mark)), None
            )
            with opener(file) if opener else file as content:
                yield content, file
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise OperationAborted(
            gettext("%(path)s cannot be read: %(error)s.")
            % {"path": source, "error": getattr(error, "strerror", None) or error}
        ) from error
