"""The file objects that `ReplicatedStorage.open()` returns."""

from __future__ import annotations

import errno
import io
import logging
import os
import shutil
import weakref
from contextlib import ExitStack, nullcontext, suppress
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Any, Self

from django.core.exceptions import SynchronousOnlyOperation
from django.core.files import File

if TYPE_CHECKING:
    from collections.abc import Callable

    from _typeshed import WriteableBuffer

    from raftdjango.storage.tables import FileRow, FileTables

logger = logging.getLogger("raftdjango.storage")


class ContentReader(io.RawIOBase):
    """Reads a file as it was when it was opened. It keeps one piece, and no transaction open."""

    def __init__(self, tables: FileTables, file: FileRow) -> None:
        self._tables = tables
        self._file = file
        self._position = 0
        self._start, self._piece = 0, b""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        position = offset + (0, self._position, self._file.size)[whence]
        if position < 0:  # As on a disk. By this error `zipfile` tells that a file is too short.
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._position = position
        return position

    def readinto(self, buffer: WriteableBuffer) -> int:
        if self._position >= self._file.size:
            return 0
        if not 0 <= self._position - self._start < len(self._piece):
            self._start, self._piece = self._tables.piece_at(self._file.content, self._position)
        target, offset = memoryview(buffer).cast("B"), self._position - self._start
        if offset >= len(self._piece):
            raise OSError(f"{self._file.name} was deleted or replaced long after it was opened.")
        part = memoryview(self._piece)[offset : offset + len(target)]
        target[: len(part)] = part
        self._position += len(part)
        return len(part)


class Draft(io.BufferedRandom):
    """The temporary file of a mode that writes. Like any file, it closes itself when it is dropped.

    That can be after its `StoredFile` is gone, as in `storage.open(name, "w").write(text)`.
    """

    def __init__(self, name: str, mode: str, save: Callable[[IO[bytes]], object]) -> None:
        raw: Any = TemporaryFile(mode, buffering=0)  # noqa: SIM115 - `close()` closes it
        super().__init__(raw)
        self._name, self._save, self._process = name, save, os.getpid()
        # The garbage collector calls this before `close()`, which then saves nothing: a collection
        # may have interrupted any of the backend's work.
        self._unsaved = weakref.finalize(self, _report, name, self._process, "")

    def end(self) -> bool:
        """Keep `close()` from saving. Return whether it would have."""
        return self._unsaved.detach() is not None

    def close(self) -> None:
        """Save a draft that its `StoredFile` has not closed. Nobody may be there for an error."""
        try:
            if self.end() and self._process == os.getpid():
                self.seek(0)
                self._save(self)
        except Exception as error:
            _report(self._name, self._process, f" ({error})")
        finally:
            super().close()


class StoredFile(File):  # type: ignore[type-arg]
    """A file of a `ReplicatedStorage`.

    In a mode that writes, it is a `Draft` on this machine, which `close()` saves.
    """

    def __init__(
        self,
        name: str,
        mode: str,
        *,
        read: Callable[[], IO[bytes]],
        save: Callable[[IO[bytes]], object],
        version: Callable[[], object],
    ) -> None:
        """`read` opens the stored file, or raises `FileNotFoundError`. `version` identifies it."""
        self._version = version
        self._read = read
        self._save = save
        self.name = name
        self._size = 0
        """The size at the last `close()`."""
        self._open(mode)
        super().__init__(self.file, name)
        self.mode = mode

    def _open(self, mode: str, *text_options: Any) -> None:
        if mode.replace("b", "").replace("t", "").replace("+", "") not in {"r", "w", "a"}:
            raise ValueError(f"{mode!r} is no mode of a stored file. Use r, w or a, with b or +.")
        if "b" in mode and any(each is not None for each in text_options):
            raise ValueError("A binary mode takes no encoding, errors or newline.")
        is_draft = "r" not in mode or "+" in mode
        binary = self._draft(mode) if is_draft else self._read()
        encoding, *others = text_options or [None]
        self.file = (
            binary if "b" in mode else io.TextIOWrapper(binary, encoding or "utf-8", *others)
        )
        self._binary, self.mode = binary, mode

    def _draft(self, mode: str) -> Draft:
        save, version, opened = self._save, self._version, object()
        with suppress(SynchronousOnlyOperation):  # Async code may open a file, but not close it.
            opened = version()

        def save_late(draft: IO[bytes]) -> None:
            # A traceback can keep a half-written draft until after the next attempt.
            if version() != opened:
                raise OSError("the stored file may have changed since")
            save(draft)

        with ExitStack() as on_error:
            draft = Draft(str(self.name), "a+b" if "a" in mode else "w+b", save_late)
            on_error.enter_context(draft)
            on_error.callback(draft.end)
            if "w" not in mode:
                with suppress(FileNotFoundError) if "a" in mode else nullcontext():
                    shutil.copyfileobj(self._read(), draft)
            if "r" in mode:
                draft.seek(0)
            on_error.pop_all()
        return draft

    @property
    def size(self) -> int:
        """The number of bytes. Django's would look for a local file of this name."""
        if self.closed:
            return self._size
        self.flush()
        position = self._binary.tell()
        size = self._binary.seek(0, io.SEEK_END)
        self._binary.seek(position)
        return size

    def open(  # type: ignore[override]  # There is no descriptor for `closefd` or `opener`.
        self,
        mode: str | None = None,
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> Self:
        """Rewind the file, or open it anew if it is closed or is to be opened in another way."""
        text_options = encoding, errors, newline
        if self.closed or mode not in {None, self.mode} or text_options != (None, None, None):
            self.close()
            self._open(mode or self.mode, *text_options)
        else:
            self.seek(0)
        return self

    def close(self) -> None:
        """Close the file, and save it if its mode writes."""
        if self.closed:
            return
        is_to_be_saved = self._end_draft()
        try:
            self._size = self.size
            if is_to_be_saved:
                self._binary.seek(0)
                self._save(self._binary)
        finally:
            super().close()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        """Close the file. After an exception, leave the stored one as it was."""
        if error_type is not None:
            self._end_draft()
        self.close()

    def _end_draft(self) -> bool:
        """Return whether there was a draft that is neither saved nor given up."""
        return isinstance(self._binary, Draft) and self._binary.end()


def _report(name: str, process: int, reason: str) -> None:
    if process == os.getpid():
        logger.error(
            "Nothing was saved to %r%s: the file was opened for writing, and its close() was never "
            "called. Write it in a block of `with storage.open(...)`.",
            name,
            reason,
        )
