"""Reads and writes the files of one bucket, raising the same errors as a file system."""

from __future__ import annotations

import errno
import hashlib
import io
import os
import posixpath
from contextlib import nullcontext, suppress
from functools import partial
from itertools import chain
from typing import IO, TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured, SuspiciousFileOperation
from django.db import connections

from raftdjango.backends.node_client.consistency_scopes import has_explicit_level
from raftdjango.conf import (
    describe_cache_only,
    get_settings,
    group_of,
    how_to_add_database,
    is_cache_only,
    replicated_aliases,
)
from raftdjango.consistency import linearizable, local
from raftdjango.exceptions import CommitUncertain
from raftdjango.storage.tables import FileRow, FileTables, now

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from _typeshed import WriteableBuffer
    from django.core.files import File

CHUNK_BYTES = 256 * 1024
TRANSACTION_BYTES = 4 * 1024 * 1024
"""Maximum amount of file data per transaction, further limited by `TRANSACTION_BYTES_MAX`."""
NAME_LENGTH_MAX = 1024
APPEND_ATTEMPTS = 5
"""How often a large file is copied for an append while other processes keep changing it."""


class FileChanged(OSError):
    """Raised instead of overwriting a version of a file that the writer has not seen."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"The changes to {name!r} were not saved, because the stored file was changed or "
            "deleted after it was opened. Open the file and make the changes again, or hold a "
            "lock from raftdjango.locks while the file is open."
        )


class ContentReader(io.RawIOBase):
    """Reads the version of a file that was current when the file was opened.

    The reader caches one chunk at a time and does not keep a transaction open.
    """

    def __init__(self, tables: FileTables, file: FileRow) -> None:
        self._tables = tables
        self._file = file
        self._position = 0
        self._chunk_start = 0
        self._chunk = b""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = (0, self._position, self._file.size)  # SEEK_SET, SEEK_CUR, SEEK_END
        position = origins[whence] + offset
        if position < 0:
            # Raise EINVAL like a regular file. `zipfile` relies on this to detect short files.
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = position
        return position

    def readinto(self, buffer: WriteableBuffer) -> int:
        if self._position >= self._file.size:
            return 0
        if not 0 <= self._position - self._chunk_start < len(self._chunk):
            self._chunk_start, self._chunk = self._tables.chunk_at(
                self._file.content, self._position
            )
        target = memoryview(buffer).cast("B")
        offset = self._position - self._chunk_start
        if offset >= len(self._chunk):
            raise OSError(
                f"Cannot read {self._file.name} because it was deleted or replaced after it was "
                "opened, and its old content is no longer available."
            )
        data = memoryview(self._chunk)[offset : offset + len(target)]
        target[: len(data)] = data
        self._position += len(data)
        return len(data)


class Bucket:
    """The files of one `ReplicatedStorage`."""

    def __init__(self, database: str, name: str, size_max: int) -> None:
        if database not in replicated_aliases():
            raise ImproperlyConfigured(
                f"ReplicatedStorage requires a replicated database named {database!r}. "
                + how_to_add_database(database)
            )
        if is_cache_only(group_of(database)):
            raise ImproperlyConfigured(" ".join(describe_cache_only("ReplicatedStorage", database)))
        self.database = database
        self.name = name
        self.tables = FileTables(database, name)
        self._size_max = size_max

    # -- Reading -------------------------------------------------------------------------------

    def find(self, name: str) -> FileRow:
        """Return a file's row, or raise `FileNotFoundError` or `IsADirectoryError`."""
        name = normalize_name(name)
        if file := self.tables.read_confirming_miss(partial(self.tables.find, name)):
            return file
        with local(self.database):  # The lookup has waited.
            is_directory = not name or self.tables.is_directory(name)
        error_code = errno.EISDIR if is_directory else errno.ENOENT
        raise OSError(error_code, os.strerror(error_code), name)

    def read(self, file: FileRow) -> IO[bytes]:
        """Open a file returned by `find()` for reading in binary mode."""
        return io.BufferedReader(ContentReader(self.tables, file))

    def exists(self, name: str) -> bool:
        """Return whether a file or directory with the given name exists."""
        name = normalize_name(name)
        if not name:
            return True
        return self.tables.read_confirming_miss(lambda: _name_exists(self.tables, name))

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        """Return the subdirectories and the files in a directory.

        Directories are implicit: a directory exists only as long as it contains files.
        """
        directory = normalize_name(path)
        paths = self.tables.read_confirming_miss(
            lambda: list(self.tables.names(directory, recursive=False))
        )
        if not paths:
            with local(self.database):  # The lookup has waited.
                _check_not_a_file(self.tables, directory)
        names = [entry.removeprefix(f"{directory}/") for entry in paths]
        directories = [name[:-1] for name in names if name.endswith("/")]
        files = [name for name in names if not name.endswith("/")]
        return directories, files

    # -- Writing -------------------------------------------------------------------------------

    def store(
        self,
        name: str,
        content: File[Any],
        *,
        get_available_name: Callable[[str], str] | None = None,
        modified: float | None = None,
    ) -> str:
        """Save a file and return its name.

        If `get_available_name` is None, an existing file with the same name is replaced.
        """
        name = normalize_name(name)
        self._check_size(name, _known_size(content))
        add_file = partial(self._add_file, get_available_name=get_available_name)
        return self._upload(name, content.chunks(), add_file, modified)

    def replace(self, name: str, data: Iterable[bytes], expected: FileRow | None) -> None:
        """Save a file, or raise `FileChanged` unless its current version is `expected`."""

        def add_file(file: FileRow) -> str:
            if self.tables.find(name) != expected:
                raise FileChanged(name)
            return self._add_file(file, None)

        self._upload(name, data, add_file)

    def append(self, name: str, read_data: Callable[[], Iterable[bytes]], size: int) -> None:
        """Append `size` bytes to the current version of a file, which is created if necessary.

        Content is immutable, so the file is copied. If the copy fits into one transaction, appends
        take turns like any other transactions. A larger copy would block the other writers for too
        long, so it runs outside a transaction, and is repeated if the file changes meanwhile.
        """

        def copy() -> None:
            file = self.tables.find(name)
            stored = iter(partial(self.read(file).read, CHUNK_BYTES), b"") if file else ()
            self.replace(name, chain(stored, read_data()), file)

        def copy_if_small() -> bool:
            file = self.tables.find(name)
            is_small = (file.size if file else 0) + size <= _batch_bytes()
            if is_small:
                copy()
            return is_small

        self._purge_unused()
        if self.tables.write(copy_if_small):
            return
        for _ in range(APPEND_ATTEMPTS):
            with suppress(FileChanged):
                copy()
                return
        raise FileChanged(name)

    def _upload(
        self,
        name: str,
        data: Iterable[bytes | str],
        add_file: Callable[[FileRow], str],
        modified: float | None = None,
    ) -> str:
        """Write the data in batches of chunks, one transaction per batch.

        The last transaction also calls `add_file`, which makes the file visible.
        """
        content_id = os.urandom(16).hex()
        digest = hashlib.sha256()
        size = 0
        for chunks, is_last in _split_into_batches(data):
            start = size
            size += sum(map(len, chunks))
            self._check_size(name, size)
            for chunk in chunks:
                digest.update(chunk)
            self._purge_unused()
            add_chunks = partial(self.tables.add_chunks, content_id, start, chunks)
            if not is_last:
                self.tables.write(add_chunks)
        timestamp = now() if modified is None else modified
        file = FileRow(
            name=name,
            content=content_id,
            size=size,
            sha256=digest.hexdigest(),
            created=timestamp,
            modified=timestamp,
        )

        def write_last_batch() -> str:
            add_chunks()
            return add_file(file)

        return self.tables.write(write_last_batch)

    def _add_file(self, file: FileRow, get_available_name: Callable[[str], str] | None) -> str:
        _check_not_a_file(self.tables, posixpath.dirname(file.name))
        if get_available_name is not None:
            # A concurrent upload may have taken the name since it was last checked.
            file = file._replace(name=get_available_name(file.name))
        elif existing_file := self.tables.find(file.name):
            self.tables.remove_file(existing_file)
            file = file._replace(created=existing_file.created)
        elif not file.name or self.tables.is_directory(file.name):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), file.name)
        self.tables.add_file(file)
        return file.name

    def _check_size(self, name: str, size: int) -> None:
        if size > self._size_max:
            raise OSError(
                errno.EFBIG,
                "The file was not saved because it exceeds the storage's size_max of "
                f"{self._size_max:,} bytes",
                name,
            )

    def delete(self, name: str) -> None:
        """Delete a file if it exists. Raise `OSError` if `name` is a non-empty directory."""
        if not name:
            raise ValueError("The name must be given to delete().")
        name = normalize_name(name)

        def remove() -> None:
            if file := self.tables.find(name):
                self.tables.remove_file(file)
            elif self.tables.is_directory(name):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), name)

        # In `local()`, a miss may be unconfirmed, and the file would silently be kept.
        with linearizable(self.database) if has_explicit_level(self.database) else nullcontext():
            exists = self.exists(name)
        if exists:
            self._purge_unused()
            self.tables.write(remove)

    def _purge_unused(self) -> None:
        """Purge a batch of unused chunks before a write.

        A purge can delete more chunks than a write adds, so purging keeps up with any workload. The
        raftnode purges what the last writes leave (see `node/expiry/unused_uploads.py`).
        """
        if not connections[self.database].in_atomic_block:
            # The write doesn't depend on the purge's outcome.
            with suppress(CommitUncertain), local(self.database):
                self.tables.purge_batch()


def normalize_name(name: str | os.PathLike[str]) -> str:
    """Return the canonical form of a file name, or "" for the root directory.

    Raise `SuspiciousFileOperation` if the name is invalid or points outside the storage.
    """
    raw_name = os.fspath(name).replace("\\", "/")
    path = posixpath.normpath(raw_name)
    if path.startswith(("/", "../")) or path == "..":
        raise SuspiciousFileOperation(f"The path {raw_name!r} is located outside of the storage.")
    if len(path) > NAME_LENGTH_MAX or path.encode(errors="ignore").decode() != path or "\0" in path:
        raise SuspiciousFileOperation(
            f"{raw_name[:NAME_LENGTH_MAX]!r} is not a valid file name. A name must be valid "
            f"Unicode, contain no null characters and be at most {NAME_LENGTH_MAX} characters long."
        )
    return "" if path == "." else path


def _name_exists(tables: FileTables, name: str) -> bool:
    return tables.find(name) is not None or tables.is_directory(name)


def _check_not_a_file(tables: FileTables, directory: str) -> None:
    """Raise `FileExistsError` if `directory` or any of its parents is a file."""
    while directory:
        if tables.find(directory):
            raise FileExistsError(errno.EEXIST, "The path is a file, not a directory", directory)
        directory = posixpath.dirname(directory)


def _known_size(content: File[Any]) -> int:
    """Return the size of an upload or a regular file, and 0 for any other stream.

    `File.size` would seek to the end. That fails on a socket, and it consumes a decompressor that
    reads from a socket.
    """
    file = getattr(content, "file", None)
    raw = getattr(file, "raw", file)
    if isinstance(raw, io.FileIO):
        return os.fstat(raw.fileno()).st_size
    return getattr(content, "__dict__", {}).get("size") or 0


def _batch_bytes() -> int:
    return min(TRANSACTION_BYTES, get_settings().transaction_bytes_max // 2)


def _split_into_batches(source: Iterable[bytes | str]) -> Iterator[tuple[list[bytes], bool]]:
    """Yield `(chunks, is_last)` for each transaction. An empty file yields one empty batch."""
    batch_bytes = _batch_bytes()
    chunk_bytes = min(CHUNK_BYTES, batch_bytes)
    chunks: list[bytes] = []
    for chunk in _rechunk(source, chunk_bytes):
        if len(chunks) == batch_bytes // chunk_bytes:
            yield chunks, False
            chunks = []
        chunks.append(chunk)
    yield chunks, True


def _rechunk(source: Iterable[bytes | str], chunk_bytes: int) -> Iterator[bytes]:
    """Yield the data from `source` in chunks of `chunk_bytes`. The last chunk may be shorter.

    Django's chunks can have any size. For example, an in-memory upload is a single chunk.
    """
    remainder = b""
    for chunk in source:
        data = remainder + (chunk.encode() if isinstance(chunk, str) else chunk)
        end = len(data) - len(data) % chunk_bytes
        for start in range(0, end, chunk_bytes):
            yield data[start : start + chunk_bytes]
        remainder = data[end:]
    if remainder:
        yield remainder
