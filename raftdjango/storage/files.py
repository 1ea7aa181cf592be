"""The file objects that `ReplicatedStorage.open()` returns."""

from __future__ import annotations

import errno
import io
import logging
import os
import shutil
import weakref
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import IO, TYPE_CHECKING, Any, Self

from django.core.exceptions import SynchronousOnlyOperation
from django.core.files import File

from raftdjango.fileio.temporary import RawTemporaryFile

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from _typeshed import WriteableBuffer

    from raftdjango.storage.tables import FileRow, FileTables

logger = logging.getLogger("raftdjango.storage")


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


class _RawDraft(RawTemporaryFile):
    """Remembers a failed write, whichever of the buffers above this file caused it."""

    failure: tuple[int | None, str] | None = None
    """The error's number and text. The exception's traceback would keep the draft alive."""

    def write(self, data: Any) -> int:
        with self._recording_failure():
            return super().write(data)

    def truncate(self, size: int | None = None) -> int:
        with self._recording_failure():
            return super().truncate(size)

    @contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.failure = (error.errno, str(error))
            raise


class Draft(io.BufferedRandom):
    """The local temporary file behind a `StoredFile` that is open for writing.

    Like any file object, a draft is closed when its last reference is dropped. This can happen
    after the `StoredFile` has been destroyed, as in `storage.open(name, "w").write(text)`, so the
    draft is able to save itself.
    """

    def __init__(self, name: str, mode: str, save: Callable[[IO[bytes]], object]) -> None:
        self._raw = _RawDraft(mode=mode)
        super().__init__(self._raw)
        self._name = name
        self._save = save
        self._pid = os.getpid()
        # The cyclic garbage collector runs this finalizer before it calls `close()`, which then
        # skips the save. Saving would be unsafe, because a collection can interrupt the database
        # backend at any point.
        self._finalizer = weakref.finalize(self, _log_unsaved, name, self._pid)

    def disable_autosave(self) -> bool:
        """Prevent `close()` from saving the draft. Return whether autosave was still enabled."""
        return self._finalizer.detach() is not None

    def save_with(self, save: Callable[[IO[bytes]], object]) -> None:
        """Pass the content to `save`, or raise `OSError` if any write to the draft has failed."""
        if self._raw.failure:
            number, text = self._raw.failure
            raise OSError(number, f"{self._name!r} was not saved because a write failed: {text}")
        self.flush()
        self.seek(0)
        save(self)

    def close(self) -> None:
        """Close the draft, saving it first unless autosave has been disabled.

        Errors are logged instead of raised, because there may be no caller to handle them.
        """
        try:
            if self.disable_autosave() and self._pid == os.getpid():
                self.save_with(self._save)
        except Exception as error:
            _log_unsaved(self._name, self._pid, str(error))
        finally:
            super().close()


class StoredFile(File):  # type: ignore[type-arg]
    """An open file in a `ReplicatedStorage`.

    In a writable mode, changes are made to a local `Draft`, which `close()` saves to the storage.
    """

    def __init__(
        self,
        name: str,
        mode: str,
        *,
        read: Callable[[], IO[bytes]],
        save: Callable[[IO[bytes]], object],
        get_version: Callable[[], object],
    ) -> None:
        """Open the file.

        `read` opens the stored content or raises `FileNotFoundError`. `save` replaces the stored
        content. `get_version` returns a value that changes when the file is replaced or deleted.
        """
        self._get_version = get_version
        self._read = read
        self._save = save
        self.name = name
        self._size = 0
        """The size of the file when it was last closed."""
        self._open(mode)
        super().__init__(self.file, name)
        self.mode = mode

    def _open(
        self,
        mode: str,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> None:
        if mode.replace("b", "").replace("t", "").replace("+", "") not in {"r", "w", "a"}:
            raise ValueError(
                f"Invalid mode {mode!r}. Use 'r', 'w' or 'a', optionally combined with 'b' or '+'."
            )
        if "b" in mode and (encoding, errors, newline) != (None, None, None):
            raise ValueError("Binary mode does not accept an encoding, errors or newline argument.")
        is_writable = "r" not in mode or "+" in mode
        binary = self._create_draft(mode) if is_writable else self._read()
        if "b" in mode:
            self.file = binary
        else:
            self.file = io.TextIOWrapper(binary, encoding or "utf-8", errors, newline)
        self._binary = binary
        self.mode = mode

    def _create_draft(self, mode: str) -> Draft:
        # `autosave()` must not refer to `self`, because that would create a reference cycle.
        save = self._save
        get_version = self._get_version
        # Async code may open a file but cannot query its version. In that case, this sentinel
        # never matches, so the draft is not saved automatically.
        version_at_open = object()
        with suppress(SynchronousOnlyOperation):
            version_at_open = get_version()

        def autosave(draft: IO[bytes]) -> None:
            # A traceback can keep a half-written draft alive until after a retry has saved the
            # file. The stale draft must not overwrite the newer version.
            if get_version() != version_at_open:
                raise OSError("The stored file may have changed since it was opened.")
            save(draft)

        with ExitStack() as on_error:
            draft = Draft(str(self.name), "a+b" if "a" in mode else "w+b", autosave)
            on_error.enter_context(draft)
            on_error.callback(draft.disable_autosave)
            if "w" not in mode:
                with suppress(FileNotFoundError) if "a" in mode else nullcontext():
                    shutil.copyfileobj(self._read(), draft)
            if "r" in mode:
                draft.seek(0)
            on_error.pop_all()
        return draft

    @property
    def size(self) -> int:
        """The size in bytes. Django's implementation would look for a local file with this name."""
        if self.closed:
            return self._size
        self.flush()
        position = self._binary.tell()
        size = self._binary.seek(0, io.SEEK_END)
        self._binary.seek(position)
        return size

    # `closefd` and `opener` are not supported because there is no file descriptor.
    def open(  # type: ignore[override]
        self,
        mode: str | None = None,
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
    ) -> Self:
        """Rewind the file. If it is closed, or the mode or text options change, reopen it."""
        has_text_options = (encoding, errors, newline) != (None, None, None)
        if self.closed or mode not in {None, self.mode} or has_text_options:
            self.close()
            self._open(mode or self.mode, encoding, errors, newline)
        else:
            self.seek(0)
        return self

    def close(self) -> None:
        """Close the file, saving it if it was opened for writing."""
        if self.closed:
            return
        needs_saving = self._disable_autosave()
        try:
            self._size = self.size
            if needs_saving and isinstance(self._binary, Draft):
                self._binary.save_with(self._save)
        finally:
            super().close()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        """Close the file. If the block raised an exception, discard the changes."""
        if error_type is not None:
            self._disable_autosave()
        self.close()

    def _disable_autosave(self) -> bool:
        """Disable the draft's autosave. Return False if there is no draft left to save."""
        return isinstance(self._binary, Draft) and self._binary.disable_autosave()


def _log_unsaved(name: str, pid: int, error: str | None = None) -> None:
    """Log that a draft was lost, unless this process only inherited the draft through a fork."""
    if pid != os.getpid():
        return
    if error is None:
        logger.error(
            "Nothing was saved to %r because the file was opened for writing but never closed. "
            "Write to it inside a `with storage.open(...)` block.",
            name,
        )
    else:
        logger.error(
            "Nothing was saved to %r because the file was opened for writing but never closed. "
            "Write to it inside a `with storage.open(...)` block. An attempt to save it "
            "automatically failed: %s",
            name,
            error,
        )
