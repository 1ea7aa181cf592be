"""Decides where large temporary files are stored, and keeps them from filling the data disk.

The system's `/tmp` is often in memory, so a file whose size depends on the data goes to `DATA_DIR`
instead. That directory is writable in every sandbox, and the raftnode monitors its free space.
Because the databases share that disk, a temporary file fails before it uses the last free space.

The files have no common subdirectory. If a command that ran as root created such a directory, the
site's user could not write to it.
"""

from __future__ import annotations

import errno
import io
import math
import os
import shutil
import tempfile
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from django.conf import settings

from raftdjango.utils.files.space import describe_shortage
from raftdjango.utils.forks import PerProcess
from raftdjango.utils.memory import available_memory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.utils.files.progress import ProgressCallback

DIRECTORY_VARIABLES = ("TMPDIR", "TEMP", "TMP")
RESERVED_BYTES = 128 * 1024 * 1024
"""The free space that is kept for the databases and their logs."""
RESERVED_FRACTION_MAX = 0.25
"""Limits the reserved space on a very small disk."""
CHECK_INTERVAL_BYTES = 256 * 1024
MEMORY_FRACTION_MAX = 0.5
"""The share of the available memory that temporary files may take if `/tmp` is in memory."""

data_directories: Callable[[], list[Path]] = list
"""Returns `DATA_DIR`, followed by the databases' directories. The app sets this when it loads."""


class DiskFull(OSError):
    """Raised when a file does not fit on its disk. The message consists of complete sentences."""

    def __init__(self, message: str, directory: Path | None = None) -> None:
        super().__init__(message)
        self.errno = errno.ENOSPC
        self.directory = directory


def temporary_directory(size: int = 0) -> Path:
    """Return the directory for temporary files that are expected to take `size` bytes."""
    preferred, *alternatives = candidate_directories()
    if alternatives and (describe_shortage([preferred]) or _available_bytes(preferred) < size):
        # It must remain possible to back up a machine whose data disk has no room for a copy.
        safe = [path for path in alternatives if not _would_exhaust_memory(path, size)]
        return max([preferred, *safe], key=_available_bytes)
    return preferred


def candidate_directories() -> list[Path]:
    """Return the directories that `temporary_directory()` chooses from, in order of preference."""
    if configured := configured_directory():
        return [configured]
    data_directory = _writable_data_directory()
    if data_directory is None:
        return [_default_directory.get().original()]
    with suppress(FileNotFoundError):  # A container may have no other writable directory.
        system_directory = _default_directory.get().original()
        if not _is_on_data_disk(system_directory):
            return [data_directory, system_directory]
    return [data_directory]


def configured_directory() -> Path | None:
    """Return the directory that the operator has chosen in the environment, if it is usable."""
    for variable in DIRECTORY_VARIABLES:
        if (name := os.environ.get(variable)) and is_usable(Path(name)):
            return Path(name).absolute()
    return None


def upload_directory(size: int = 0) -> Path:
    """Return the directory for request bodies, response bodies and downloads from a storage."""
    return Path(settings.FILE_UPLOAD_TEMP_DIR or temporary_directory(size))


def is_usable(directory: Path) -> bool:
    """Return whether this process may create files in a directory."""
    return os.access(directory, os.W_OK | os.X_OK) and directory.is_dir()


def _writable_data_directory() -> Path | None:
    directories = data_directories()
    if not directories:
        return None
    # On an empty machine, leave it to the raftnode to create `DATA_DIR` with the right owner.
    data_dir = directories[0]
    return next(filter(is_usable, [data_dir, data_dir.parent]), None)


def _is_on_data_disk(directory: Path) -> bool:
    device = directory.stat().st_dev
    for data_directory in data_directories():
        with suppress(OSError):
            if data_directory.stat().st_dev == device:
                return True
    return False


def _would_exhaust_memory(directory: Path, size: int) -> bool:
    return _is_in_memory(directory) and size > available_memory() * MEMORY_FRACTION_MAX


def _is_in_memory(directory: Path) -> bool:
    try:
        mounts = Path("/proc/self/mountinfo").read_text("utf-8", "replace")
        device = directory.stat().st_dev
    except OSError:
        return False
    device_field = f" {os.major(device)}:{os.minor(device)} "
    return any(device_field in line and " - tmpfs " in line for line in mounts.splitlines())


def _reserved_bytes(directory: Path) -> int:
    if not _is_on_data_disk(directory):
        return 0
    return min(RESERVED_BYTES, int(shutil.disk_usage(directory).total * RESERVED_FRACTION_MAX))


def _available_bytes(directory: Path) -> int:
    return shutil.disk_usage(directory).free - _reserved_bytes(directory)


def spare_bytes(directory: Path) -> float:
    """Return how much more a directory can hold without endangering the databases or the memory."""
    # Some network and in-memory file systems report a capacity of zero.
    spare = _available_bytes(directory) if shutil.disk_usage(directory).total else math.inf
    if _is_in_memory(directory):
        spare = min(spare, available_memory() * MEMORY_FRACTION_MAX)
    return max(0, spare)


def check_space(directory: Path, size: int = 0, *, is_chunk: bool = False) -> None:
    """Raise `DiskFull` unless `size` more bytes fit without using the databases' reserved space.

    Pass `is_chunk=True` if `size` is only the next part of a file, so that the error omits it.
    """
    try:
        disk = shutil.disk_usage(directory)
    except OSError:  # The next write to this directory will report the error.
        return
    # Some network and in-memory file systems report a capacity of zero.
    if not disk.total or disk.free >= size + RESERVED_BYTES:
        return
    reserved = _reserved_bytes(directory)
    if disk.free >= size + reserved:
        return
    sentences = [f"There is not enough disk space: {disk.free >> 20} MiB are free in {directory}."]
    if size >> 20 and not is_chunk:
        sentences.append(f"The file needs {size >> 20} MiB.")
    if reserved:
        sentences.append(f"The last {reserved >> 20} MiB are reserved for the databases.")
    raise DiskFull(" ".join(sentences), directory)


def checking_space(directory: Path, progress: ProgressCallback) -> ProgressCallback:
    """Wrap a progress callback so that each step of a long write calls `check_space()`."""

    def check_and_report(done: int, total: int) -> None:
        check_space(directory)
        progress(done, total)

    return check_and_report


class RawTemporaryFile(io.FileIO):
    """An unbuffered file that raises `DiskFull` instead of using the databases' reserved space.

    The file has no name, so it disappears even if the process is killed.
    """

    def __init__(self, directory: Path | None = None, mode: str = "w+b") -> None:
        self._directory = directory or temporary_directory()
        self._unchecked_bytes = 0
        with tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
            super().__init__(os.dup(file.fileno()), mode)

    def write(self, data: Any) -> int:
        """Write the data. A small file is not checked, so it works on a nearly full disk."""
        self._unchecked_bytes += len(data)
        if self._unchecked_bytes >= CHECK_INTERVAL_BYTES:
            self._unchecked_bytes = 0
            # Include the writes until the next check, and the buffer that `close()` flushes.
            check_space(self._directory, len(data) + 2 * CHECK_INTERVAL_BYTES, is_chunk=True)
        return super().write(data)


def temporary_file(directory: Path | None = None) -> IO[bytes]:
    """Return a buffered `RawTemporaryFile`."""
    return io.BufferedRandom(RawTemporaryFile(directory))


class SpooledBody(tempfile.SpooledTemporaryFile[bytes]):
    """The body of a request. Above `max_size`, it moves to `upload_directory()`."""

    directory: Path
    """The location of the data after the rollover."""
    _file: Any
    _rolled: bool

    def rollover(self) -> None:
        """Move the data from memory to the disk."""
        if self._rolled:
            return
        memory = self._file
        self.directory = upload_directory()
        self._file = temporary_file(self.directory)
        self._rolled = True
        self._file.write(memory.getvalue())
        self._file.seek(memory.tell())


class _DefaultDirectory:
    """Overrides `tempfile.tempdir` until the last thread that needs the override has finished."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._saved: str | None = None

    def original(self) -> Path:
        with self._lock:
            if self._users and self._saved:
                return Path(self._saved)
            return Path(tempfile.gettempdir())

    @contextmanager
    def override(self, directory: Path) -> Iterator[None]:
        with self._lock:
            if not self._users:
                self._saved = tempfile.tempdir
            self._users += 1
            tempfile.tempdir = str(directory)
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    tempfile.tempdir = self._saved


_default_directory = PerProcess(_DefaultDirectory)


@contextmanager
def redirecting_libraries(size: int = 0) -> Iterator[None]:
    """Make other libraries create their temporary files in `temporary_directory(size)`.

    This affects all threads. It is not permanent, because the project's own code may rely on
    `/tmp`, for example to share files with other users.
    """
    with _default_directory.get().override(temporary_directory(size)):
        yield
