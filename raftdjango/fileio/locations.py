"""Where backups and the archive are kept: in a folder, or in one of the project's `STORAGES`.

Files are streamed in chunks, so they may be larger than memory.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import time
from abc import ABC, abstractmethod
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING
from uuid import uuid4

from django.conf import settings
from django.core.files import File
from django.core.files.storage import FileSystemStorage, storages

from raftdjango.fileio.durable import replacing, sync_directory, sync_file
from raftdjango.fileio.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.files.storage import Storage

    from raftdjango.fileio.progress import Progress

Names = list[str]

CHUNK_BYTES = 1024 * 1024
PRIVATE_MODE = 0o600
ABANDONED_S = 24 * 3600
"""An unfinished file that has not grown for so long was left by a process that was killed."""
_UNFIT_BACKENDS = {
    "storages.backends.apache_libcloud": "lists no folders",
    "storages.backends.dropbox": "lists only the first files of a large folder",
    "storages.backends.ftp": "shows unfinished files, and lets two writers mix theirs",
    "storages.backends.sftpstorage": "shows unfinished files, and lets two writers mix theirs",
}
"""All backends of django-storages but those for S3, Google Cloud Storage and Azure."""
FIT_PLACES = "Use a folder, which may be mounted, or a bucket of S3, Google Cloud Storage or Azure."


class LocationError(Exception):
    """A place cannot do what was asked. The message says why, in whole sentences."""


class FileMissing(LocationError):
    """A file is not there."""


class Location(ABC):
    """Stores files under paths with slashes. Any thread may use it, and gets `LocationError`."""

    def __init__(self, label: str) -> None:
        self.label = label

    def list(self, directory: str) -> tuple[Names, Names]:
        """Return the names of the folders and of the files in a folder, which may not exist."""
        with self._errors("list", directory):
            return self._list(directory)

    def save(self, name: str, file: IO[bytes], progress: Progress = no_progress) -> str:
        """Store a file durably, and return the name that it got."""
        with self._errors("write", name):
            return self._save(name, _Upload(file, name, progress))

    def read(
        self,
        name: str,
        into: IO[bytes] | None = None,
        progress: Progress = no_progress,
        size: int = 0,
    ) -> bytes:
        """Return the SHA-256 digest of a stored file, and copy it to `into` if that is given.

        `size` is the total that `progress` gets. Raise `FileMissing` if there is no such file.
        """
        digest, done = hashlib.sha256(), 0
        with self._errors("read", name):
            try:
                with self._open(name) as file:
                    while data := file.read(CHUNK_BYTES):
                        digest.update(data)
                        if into is not None:
                            into.write(data)
                        progress(done := done + len(data), size)
            except Exception as error:
                if self._exists(name):
                    raise
                raise FileMissing(f"{name} is missing.") from error
        return digest.digest()

    def exists(self, name: str) -> bool:
        """Return whether a file is there. Some storages know that before they list it."""
        with self._errors("find", name):
            return self._exists(name)

    def delete(self, name: str) -> None:
        """Delete a file, unless it is gone already."""
        with self._errors("delete", name), suppress(FileNotFoundError):
            self._delete(name)

    @contextmanager
    def _errors(self, verb: str, name: str) -> Iterator[None]:
        try:
            yield
        except LocationError:
            raise
        except Exception as error:  # Storages have no common class of errors.
            reason = (
                getattr(error, "strerror", None) or f"{error}".rstrip(".") or type(error).__name__
            )
            raise LocationError(f"Cannot {verb} {name} in {self.label}: {reason}.") from error

    @abstractmethod
    def _list(self, directory: str) -> tuple[Names, Names]: ...
    @abstractmethod
    def _save(self, name: str, file: _Upload) -> str: ...
    @abstractmethod
    def _open(self, name: str) -> IO[bytes]: ...
    @abstractmethod
    def _exists(self, name: str) -> bool: ...
    @abstractmethod
    def _delete(self, name: str) -> None: ...


class DirectoryLocation(Location):
    """A folder that must exist: a missing one is often a disk that is not mounted."""

    def __init__(self, root: Path, mode: int = PRIVATE_MODE) -> None:
        super().__init__(str(root))
        self.root = root
        self._mode = mode

    def remove_abandoned(self, directory: str) -> None:
        """Delete the unfinished files of writers that were killed."""
        for path in (self.root / directory).glob("*/*.part"):
            with suppress(OSError):
                if time.time() - path.stat().st_mtime > ABANDONED_S:  # noqa: TID251
                    path.unlink()

    def _list(self, directory: str) -> tuple[Names, Names]:
        try:
            with os.scandir(self.root / directory) as found:
                names = [(each.name, each.is_dir()) for each in found]
        except FileNotFoundError:
            self._check_root()
            names = []
        directories = [name for name, is_dir in names if is_dir]
        return directories, [name for name, is_dir in names if not is_dir]

    def _save(self, name: str, file: _Upload) -> str:
        path = self.root / name
        self._make(path.parent)
        with (
            replacing(path, path.with_name(f"{uuid4().hex}.part"), sync=False) as part,
            open(part, "xb", opener=partial(os.open, mode=self._mode)) as target,
        ):
            while data := file.read(16 * CHUNK_BYTES):
                target.write(data)
                target.flush()
                # One sync of a large file would delay the log's syncs on the same disk.
                os.fsync(target.fileno())
        self._sync(path.parent)
        return name

    def _make(self, directory: Path) -> None:
        if directory == self.root:
            self._check_root()
        elif not directory.is_dir():
            self._make(directory.parent)
            # Whoever may read the files may enter their folders.
            directory.mkdir(self._mode | (self._mode & 0o444) >> 2, exist_ok=True)
            self._sync(directory.parent)

    def _sync(self, directory: Path) -> None:
        with suppress(OSError):  # Some network file systems cannot sync a folder.
            sync_directory(directory)

    def _check_root(self) -> None:
        if not self.root.is_dir():
            raise LocationError(f"The folder {self.root} does not exist. Make it, or mount it.")

    def _open(self, name: str) -> IO[bytes]:
        return (self.root / name).open("rb")

    def _exists(self, name: str) -> bool:
        self._check_root()
        return (self.root / name).exists()

    def _delete(self, name: str) -> None:
        (self.root / name).unlink()


class StorageLocation(Location):
    """A Django storage."""

    def __init__(self, label: str, storage: Storage) -> None:
        super().__init__(label)
        self._storage = storage

    def size(self, name: str) -> int:
        """Return the size of a stored file in bytes."""
        with self._errors("find", name):
            return self._storage.size(name)

    @contextmanager
    def drafting(self, name: str) -> Iterator[str]:
        """Yield the name under which to save a file that has `name` when the block has ended.

        It is another name if the storage can rename files. Raise `FileExistsError` if `name` is
        taken by then.
        """
        yield name

    def _list(self, directory: str) -> tuple[Names, Names]:
        try:
            directories, files = self._storage.listdir(directory)
        except FileNotFoundError:
            return [], []
        # Azure's storage lists all files below a folder, by their whole paths in the container.
        location = getattr(self._storage, "location", "")
        prefix = posixpath.normpath(f"{location}/{directory}").lstrip("./") + "/"
        paths = [
            name.removeprefix(prefix if name.startswith(prefix) else f"{directory}/").partition("/")
            for name in files
        ]
        return (
            sorted({*directories, *(name for name, slash, _ in paths if slash)}),
            [name for name, slash, _ in paths if not slash],
        )

    def _save(self, name: str, file: _Upload) -> str:
        return self._storage.save(name, file)

    def _open(self, name: str) -> IO[bytes]:
        return self._storage.open(name)

    def _exists(self, name: str) -> bool:
        return self._storage.exists(name)

    def _delete(self, name: str) -> None:
        self._storage.delete(name)


class LocalStorageLocation(StorageLocation):
    """A `FileSystemStorage` that is used by its own methods, which a project may have overridden.

    Unlike a `DirectoryLocation` it changes the process' umask while it saves, so the raftnode cannot use it.
    """

    _storage: FileSystemStorage

    def __init__(self, label: str, storage: FileSystemStorage, mode: int) -> None:
        super().__init__(label, storage)
        self._mode = mode

    @contextmanager
    def drafting(self, name: str) -> Iterator[str]:
        """Yield another name, and rename the file in the end."""
        draft = f"{name}.{uuid4().hex[:8]}.part"
        path, part = Path(self._storage.path(name)), Path(self._storage.path(draft))
        try:
            yield draft
            try:
                path.hardlink_to(part)  # Unlike renaming, this never replaces a file.
            except OSError:
                if os.path.lexists(path):
                    raise FileExistsError(name) from None
                part.rename(path)  # The file system has no links.
        finally:
            part.unlink(missing_ok=True)
        sync_directory(path.parent)

    def _save(self, name: str, file: _Upload) -> str:
        self._storage.file_permissions_mode = self._mode
        umask = os.umask(0o077)  # Django sets a file's mode only after writing it.
        if self._mode != PRIVATE_MODE:
            os.umask(umask)
        try:
            name = super()._save(name, file)
        finally:
            os.umask(umask)
        sync_file(Path(self._storage.path(name)))
        return name


class _Upload(File):  # type: ignore[type-arg]
    """A file that reports how much of it has been read, and that a storage cannot close."""

    def __init__(self, file: IO[bytes], name: str, progress: Progress) -> None:
        super().__init__(file, name)
        self._source = file
        self._progress = progress

    def read(self, *size: int) -> bytes:
        data = self._source.read(*size)
        self._progress(self._source.tell(), self.size)
        return data

    def close(self) -> None:
        pass  # Its owner goes on using it.


def is_alias(where: str | os.PathLike[str]) -> bool:
    """Return whether `where` names a storage, and not a folder."""
    return isinstance(where, str) and where in settings.STORAGES


def open_location(where: str | os.PathLike[str]) -> Location:
    """Return the place of a folder, or of an alias in `STORAGES`: a `DirectoryLocation` if it is local."""
    if not is_alias(where):
        return DirectoryLocation(Path(where).absolute())
    if isinstance(storage := get_storage(alias := str(where)), FileSystemStorage):
        return DirectoryLocation(Path(storage.location or ""), _file_mode(alias))
    return open_storage(alias)


def open_storage(alias: str) -> StorageLocation:
    """Return the place of an alias in `STORAGES` that does all its work through that storage."""
    storage, label = get_storage(alias), f"the storage {alias}"
    if isinstance(storage, FileSystemStorage):
        return LocalStorageLocation(label, storage, _file_mode(alias))
    # By default, django-storages downloads a whole file into memory.
    if getattr(storage, "max_memory_size", None) == 0:
        storage.max_memory_size = CHUNK_BYTES  # type: ignore[attr-defined]
    return StorageLocation(label, storage)


def get_storage(alias: str) -> Storage:
    """Return the Django storage of an alias, or raise `LocationError`."""
    try:
        return storages[alias]
    except Exception as error:
        reason = f"{error}".rstrip(".")
        raise LocationError(f"The storage {alias} cannot be used: {reason}.") from error


def why_unfit(storage: Storage) -> str:
    """Return why copies of data are not safe in this kind of storage, or an empty string."""
    for kind in type(storage).__mro__:
        if flaw := _UNFIT_BACKENDS.get(kind.__module__):
            return f"{kind.__name__} {flaw}"
    return ""


def _file_mode(alias: str) -> int:
    """Return the mode for new files of a file system storage. Django's lets anyone read them."""
    options = settings.STORAGES[alias].get("OPTIONS", {})
    return options.get("file_permissions_mode") or PRIVATE_MODE
