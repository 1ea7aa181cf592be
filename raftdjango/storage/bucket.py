"""Reads and writes the files of one bucket, with the errors that a disk would give."""

from __future__ import annotations

import errno
import hashlib
import io
import os
import posixpath
from contextlib import suppress
from functools import partial
from typing import IO, TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured, SuspiciousFileOperation
from django.db import connections

from raftdjango.conf import get_settings, how_to_add_database, replicated_aliases
from raftdjango.exceptions import CommitUncertain
from raftdjango.storage.files import ContentReader
from raftdjango.storage.tables import FileRow, FileTables, now

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from django.core.files import File

PIECE_BYTES = 256 * 1024
TRANSACTION_BYTES = 4 * 1024 * 1024
"""How much of a file one transaction carries, unless `TRANSACTION_BYTES_MAX` demands less."""
NAME_MAX = 1024


class Bucket:
    """The files of one `ReplicatedStorage`."""

    def __init__(self, database: str, name: str, size_max: int) -> None:
        if database not in replicated_aliases():
            raise ImproperlyConfigured(
                f"ReplicatedStorage needs a replicated database {database!r}. "
                + how_to_add_database(database)
            )
        self.database = database
        self.name = name
        self.tables = FileTables(database, name)
        self._size_max = size_max

    # -- reading -------------------------------------------------------------------------------

    def find(self, name: str) -> FileRow:
        """Return a file's row, or raise `FileNotFoundError` or `IsADirectoryError`."""
        name, tables = normalized(name), self.tables
        if file := tables.confirmed(partial(tables.find, name)):
            return file
        number = errno.EISDIR if not name or tables.is_directory(name) else errno.ENOENT
        raise OSError(number, os.strerror(number), name)

    def read(self, file: FileRow) -> IO[bytes]:
        """Return a binary file object with the content of a file that was found."""
        return io.BufferedReader(ContentReader(self.tables, file))

    def exists(self, name: str) -> bool:
        """Return whether a file or a folder has this name."""
        name, tables = normalized(name), self.tables
        return not name or tables.confirmed(lambda: _is_taken(tables, name))

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        """Return the folders and files in a folder. A folder exists only while it has files."""
        directory, tables = normalized(path), self.tables
        names = tables.confirmed(lambda: list(tables.names(directory, recursive=False)))
        if not names:
            _check_no_file(tables, directory)
        names = [name.removeprefix(f"{directory}/") for name in names]
        directories = [name[:-1] for name in names if name.endswith("/")]
        return directories, [name for name in names if not name.endswith("/")]

    # -- writing -------------------------------------------------------------------------------

    def store(
        self,
        name: str,
        content: File[Any],
        *,
        free_name: Callable[[str], str] | None = None,
        modified: float | None = None,
    ) -> str:
        """Save a file, and return its name. Without `free_name` it replaces one of that name.

        Each transaction carries a few pieces, and the last one also makes the file visible.
        """
        name, tables = normalized(name), self.tables
        with suppress(AttributeError):  # A stream does not know its size.
            self._check_size(name, content.size or 0)
        identity, digest, size = os.urandom(16).hex(), hashlib.sha256(), 0
        for pieces, is_last in _batches(content.chunks()):
            start, size = size, size + sum(map(len, pieces))
            self._check_size(name, size)
            for piece in pieces:
                digest.update(piece)
            self._clear_some()
            add_pieces = partial(tables.add_pieces, identity, start, pieces)
            if not is_last:
                tables.write(add_pieces)
        stamp = now() if modified is None else modified
        file = FileRow(name, identity, size, digest.hexdigest(), stamp, stamp)

        def finish() -> str:
            add_pieces()
            return self._add_file(file, free_name)

        return tables.write(finish)

    def _add_file(self, file: FileRow, free_name: Callable[[str], str] | None) -> str:
        tables = self.tables
        _check_no_file(tables, posixpath.dirname(file.name))
        if free_name is not None:
            # Another upload may have taken the name while this one was under way.
            file = file._replace(name=free_name(file.name))
        elif former := tables.find(file.name):
            tables.remove_file(former)
            file = file._replace(created=former.created)
        elif not file.name or tables.is_directory(file.name):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), file.name)
        tables.add_file(file)
        return file.name

    def _check_size(self, name: str, size: int) -> None:
        if size > self._size_max:
            raise OSError(
                errno.EFBIG,
                f"Nothing was saved: the file is larger than the storage's size_max of "
                f"{self._size_max:,} bytes",
                name,
            )

    def delete(self, name: str) -> None:
        """Delete a file, if there is one. As on a disk, a folder with files is not deleted."""
        if not name:
            raise ValueError("The name must be given to delete().")
        name, tables = normalized(name), self.tables

        def remove() -> None:
            if file := tables.find(name):
                tables.remove_file(file)
            elif tables.is_directory(name):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), name)

        if self.exists(name):
            self._clear_some()
            tables.write(remove)

    def _clear_some(self) -> None:
        """Clear more than a transaction adds, so that the database needs no scheduled job."""
        if not connections[self.database].in_atomic_block:
            with suppress(CommitUncertain):  # Nothing depends on it.
                self.tables.clear_some()


def normalized(name: str | os.PathLike[str]) -> str:
    """Return the one spelling of a name, or "" for the top folder. Refuse one outside of it."""
    text = os.fspath(name).replace("\\", "/")
    path = posixpath.normpath(text)
    if path.startswith(("/", "../")) or path == "..":
        raise SuspiciousFileOperation(f"The name {text!r} leads out of the storage.")
    if len(path) > NAME_MAX or path.encode(errors="ignore").decode() != path or "\0" in path:
        raise SuspiciousFileOperation(
            f"{text[:NAME_MAX]!r} cannot be the name of a file: that is text of at most "
            f"{NAME_MAX} characters."
        )
    return "" if path == "." else path


def _is_taken(tables: FileTables, name: str) -> bool:
    return tables.find(name) is not None or tables.is_directory(name)


def _check_no_file(tables: FileTables, directory: str) -> None:
    """Raise `FileExistsError` if a file has the name of this folder, or of one above it."""
    while directory:
        if tables.find(directory):
            raise FileExistsError(errno.EEXIST, "This is a file, and no folder", directory)
        directory = posixpath.dirname(directory)


def _batches(chunks: Iterable[bytes | str]) -> Iterator[tuple[list[bytes], bool]]:
    """Yield the pieces for each transaction, and whether it is the last. There is at least one."""
    batch_bytes = min(TRANSACTION_BYTES, get_settings().transaction_bytes_max // 2)
    piece_bytes = min(PIECE_BYTES, batch_bytes)
    pieces: list[bytes] = []
    for piece in _pieces(chunks, piece_bytes):
        if len(pieces) == batch_bytes // piece_bytes:
            yield pieces, False
            pieces = []
        pieces.append(piece)
    yield pieces, True


def _pieces(chunks: Iterable[bytes | str], size: int) -> Iterator[bytes]:
    """Cut chunks of any size into pieces of this one. An upload in memory is a single chunk."""
    rest = b""
    for chunk in chunks:
        data = rest + (chunk.encode() if isinstance(chunk, str) else chunk)
        whole = len(data) - len(data) % size
        yield from (data[start : start + size] for start in range(0, whole, size))
        rest = data[whole:]
    if rest:
        yield rest
