"""The file objects that `ReplicatedStorage.open()` returns.

A file that is open for writing is a local draft, which is saved when it is closed. Another process
may have changed the stored file by then, so the outcome depends on what happened to the draft:

* In mode "w", the draft does not depend on the stored file, and replaces it.
* If the draft was only appended to, in mode "a", the new bytes are appended to the current version.
* Any other change depends on what was read. It is saved only if the stored file is still the same.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
import shutil
import sys
import weakref
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import IO, TYPE_CHECKING, Any, Self

from django.core.exceptions import SynchronousOnlyOperation
from django.core.files import File

from raftdjango.storage.bucket import CHUNK_BYTES
from raftdjango.utils.files.temporary import DiskFull, RawTemporaryFile

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.storage.bucket import Bucket
    from raftdjango.storage.tables import FileRow

logger = logging.getLogger("raftdjango.storage")


class Draft(RawTemporaryFile):
    """The local temporary file behind a `StoredFile` that is open for writing.

    Like any file object, a draft is closed when its last reference is dropped. This can happen
    after the `StoredFile` has been destroyed, as in `storage.open(name, "w").write(text)`, so the
    draft is able to save itself.
    """

    def __init__(self, bucket: Bucket, name: str, mode: str) -> None:
        super().__init__()
        self._bucket = bucket
        self._name = name
        self._open_mode = mode
        self._original: FileRow | None = None
        """The version of the stored file when the draft was opened."""
        self._was_truncated = False
        self._failure: tuple[int | None, str] | None = None
        """A failed write's error number and text. Its traceback would keep the draft alive."""
        self._pid = os.getpid()
        # The cyclic garbage collector runs this finalizer before it calls `close()`, which then
        # skips the save. Saving would be unsafe, because a collection can interrupt the database
        # backend at any point.
        self._finalizer = weakref.finalize(self, _log_unsaved, name, self._pid)
        with ExitStack() as on_error:
            on_error.enter_context(self)
            on_error.callback(self.disable_autosave)
            self._load()
            on_error.pop_all()

    def _load(self) -> None:
        if "w" in self._open_mode:
            # Async code may open a file but cannot query it. Only autosave needs the version.
            with suppress(SynchronousOnlyOperation):
                self._original = self._bucket.tables.find(self._name)
            return
        with suppress(FileNotFoundError) if "a" in self._open_mode else nullcontext():
            self._original = self._bucket.find(self._name)
        if self._original is not None:
            shutil.copyfileobj(self._bucket.read(self._original), self)
            if self.tell() != self._original.size:  # An unbuffered write can be partial.
                raise DiskFull(
                    f"There is not enough disk space to open {self._name!r} for writing."
                )
        if "r" in self._open_mode:
            self.seek(0)
        elif sys.platform != "win32":
            import fcntl

            # Pillow, NumPy and subprocesses write to the descriptor, bypassing `write()`.
            fcntl.fcntl(self, fcntl.F_SETFL, fcntl.fcntl(self, fcntl.F_GETFL) | os.O_APPEND)

    def write(self, data: Any) -> int:
        with self._recording_failure():
            if "a" in self._open_mode:
                self.seek(0, io.SEEK_END)  # Windows cannot add `O_APPEND` to an open file.
            return super().write(data)

    def truncate(self, size: int | None = None) -> int:
        self._was_truncated = True
        with self._recording_failure():
            return super().truncate(size)

    @contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._failure = (error.errno, str(error))
            raise

    def disable_autosave(self) -> bool:
        """Prevent `close()` from saving the draft. Return whether autosave was still enabled."""
        return self._finalizer.detach() is not None

    def save(self, *, is_automatic: bool = False) -> None:
        """Save the draft, or raise `OSError` if a write has failed or a change would be lost."""
        if self._failure:
            number, text = self._failure
            raise OSError(number, f"{self._name!r} was not saved because a write failed: {text}")
        if "w" not in self._open_mode:
            self._save_changes()
        elif is_automatic:
            # A traceback can keep a half-written draft alive until after a retry has saved the
            # file. The stale draft must not overwrite the newer version.
            self._bucket.replace(self._name, self._chunks(), self._original)
        else:
            self._bucket.store(self._name, File(self))

    def _save_changes(self) -> None:
        original_size = self._original.size if self._original else 0
        added_size = self.seek(0, io.SEEK_END) - original_size
        keeps_original = self._begins_with_original()
        if keeps_original and self._original and not added_size:
            return
        if keeps_original and "a" in self._open_mode and not self._was_truncated:
            self._bucket.append(self._name, lambda: self._chunks(original_size), added_size)
        else:
            self._bucket.replace(self._name, self._chunks(), self._original)

    def _begins_with_original(self) -> bool:
        """Compare the content, because writes through the descriptor cannot be observed."""
        if self._original is None:
            return True
        digest = hashlib.sha256()
        self.seek(0)
        while chunk := self.read(min(CHUNK_BYTES, self._original.size - self.tell())):
            digest.update(chunk)
        return digest.hexdigest() == self._original.sha256

    def _chunks(self, start: int = 0) -> Iterator[bytes]:
        self.seek(start)
        while chunk := self.read(CHUNK_BYTES):
            yield chunk

    def close(self) -> None:
        """Close the draft, saving it first unless autosave has been disabled.

        Errors are logged instead of raised, because there may be no caller to handle them.
        """
        try:
            if not self.closed and self.disable_autosave() and self._pid == os.getpid():
                self.save(is_automatic=True)
        except Exception as error:
            _log_unsaved(self._name, self._pid, str(error))
        finally:
            super().close()


class StoredFile(File):  # type: ignore[type-arg]
    """An open file in a `ReplicatedStorage`."""

    def __init__(self, bucket: Bucket, name: str, mode: str) -> None:
        self._bucket = bucket
        self._stored_name = name
        """The name in the bucket. Callers may change `name`, for example for a download."""
        self._first_mode = mode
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
        _check_mode(mode, has_text_options=(encoding, errors, newline) != (None, None, None))
        self._draft: Draft | None = None
        self._binary: IO[bytes]
        if "r" in mode and "+" not in mode:
            self._binary = self._bucket.read(self._bucket.find(self._stored_name))
        else:
            self._draft = Draft(self._bucket, self._stored_name, mode)
            buffered = io.BufferedRandom if "+" in mode else io.BufferedWriter
            self._binary = buffered(self._draft)
        self.file = self._binary
        self.mode = mode
        if "b" not in mode:
            try:
                self.file = io.TextIOWrapper(self._binary, encoding or "utf-8", errors, newline)
            except (LookupError, ValueError):
                self._disable_autosave()
                self._binary.close()
                raise
        self._exit_hook = None
        if self._draft is not None:
            # A script may leave a file open. At exit, this runs before the draft's older finalizer.
            self._exit_hook = weakref.finalize(self.file, _close_if_alive, weakref.ref(self.file))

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
            self._open(mode or self._first_mode, encoding, errors, newline)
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
            if needs_saving and self._draft is not None:
                self._draft.save()
        finally:
            super().close()

    def __enter__(self) -> Self:
        if self._exit_hook is not None:
            self._exit_hook.detach()  # A daemon thread may be halfway through the block at exit.
        return self

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        """Close the file. If the block failed, discard the changes."""
        is_successful_exit = isinstance(error, SystemExit) and not error.code
        if error is not None and not is_successful_exit:
            self._disable_autosave()
        self.close()

    def _disable_autosave(self) -> bool:
        """Disable the draft's autosave. Return False if there is no draft left to save."""
        return self._draft is not None and self._draft.disable_autosave()


def _check_mode(mode: str, *, has_text_options: bool) -> None:
    if mode.replace("b", "").replace("t", "").replace("+", "") not in {"r", "w", "a"}:
        raise ValueError(
            f"Invalid mode {mode!r}. Use 'r', 'w' or 'a', optionally combined with 'b' or '+'."
        )
    if "b" in mode and has_text_options:
        raise ValueError("Binary mode does not accept an encoding, errors or newline argument.")


def _close_if_alive(reference: weakref.ref[IO[Any]]) -> None:
    if (file := reference()) is not None:
        file.close()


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
