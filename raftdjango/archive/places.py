"""Where an archive is kept: in a folder, or in one of the project's `STORAGES`."""

from __future__ import annotations

import os
import shutil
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

from raftdjango.archive.errors import ArchiveError, PieceMissing
from raftdjango.archive.pieces import CHUNK_BYTES
from raftdjango.files.privacy import (
    PRIVATE_MODE,
    PUBLIC_STORAGES,
    file_mode,
    read_in_chunks,
    why_public,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.files.storage import Storage

Names = list[str]

ABANDONED_S = 24 * 3600
"""An unfinished file that has not grown for so long was left by a process that was killed."""


class Place(ABC):
    """Stores files under paths with slashes. Any thread may use it, and gets `ArchiveError`."""

    def __init__(self, label: str) -> None:
        self.label = label

    def list(self, folder: str) -> tuple[Names, Names]:
        """Return the names of the folders and of the files in a folder, which may not exist."""
        with self._errors("list", folder):
            return self._list(folder)

    def save(self, name: str, file: IO[bytes]) -> str:
        """Store a file durably, and return the name that it got."""
        with self._errors("write", name):
            return self._save(name, file)

    def load(self, name: str, into: IO[bytes]) -> None:
        """Copy a stored file to `into`, or raise `PieceMissing`."""
        with self._errors("read", name):
            try:
                with self._open(name) as file:
                    shutil.copyfileobj(file, into, CHUNK_BYTES)
            except Exception:
                if self._exists(name):
                    raise
                raise PieceMissing(f"{name} is missing.") from None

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
        except ArchiveError:
            raise
        except Exception as error:  # Storages have no common class of errors.
            why = getattr(error, "strerror", None) or f"{error}".rstrip(".") or type(error).__name__
            raise ArchiveError(f"Cannot {verb} {name} in {self.label}: {why}.") from error

    @abstractmethod
    def _list(self, folder: str) -> tuple[Names, Names]: ...
    @abstractmethod
    def _save(self, name: str, file: IO[bytes]) -> str: ...
    @abstractmethod
    def _open(self, name: str) -> IO[bytes]: ...
    @abstractmethod
    def _exists(self, name: str) -> bool: ...
    @abstractmethod
    def _delete(self, name: str) -> None: ...


class Folder(Place):
    """A folder that must exist: a missing one is often a disk that is not mounted."""

    def __init__(self, root: Path, mode: int = PRIVATE_MODE) -> None:
        super().__init__(str(root))
        self.root = root
        self._mode = mode

    def remove_abandoned(self, folder: str) -> None:
        """Delete the unfinished files of writers that were killed."""
        for path in (self.root / folder).glob("*/*.part"):
            with suppress(OSError):
                if time.time() - path.stat().st_mtime > ABANDONED_S:  # noqa: TID251
                    path.unlink()

    def _list(self, folder: str) -> tuple[Names, Names]:
        try:
            with os.scandir(self.root / folder) as found:
                names = [(each.name, each.is_dir()) for each in found]
        except FileNotFoundError:
            self._check_root()
            names = []
        folders = [name for name, is_dir in names if is_dir]
        return folders, [name for name, is_dir in names if not is_dir]

    def _save(self, name: str, file: IO[bytes]) -> str:
        path = self.root / name
        self._make(path.parent)
        # Under its name a file appears only when it is whole.
        part = path.with_name(f"{uuid4().hex}.part")
        try:
            with open(part, "xb", opener=partial(os.open, mode=self._mode)) as target:
                while data := file.read(16 * CHUNK_BYTES):
                    target.write(data)
                    target.flush()
                    # One sync of a large file would delay the log's syncs on the same disk.
                    os.fsync(target.fileno())
            part.replace(path)
        except BaseException:
            part.unlink(missing_ok=True)
            raise
        _sync(path.parent)
        return name

    def _make(self, folder: Path) -> None:
        if folder == self.root:
            self._check_root()
        elif not folder.is_dir():
            self._make(folder.parent)
            # Whoever may read the files may enter their folders.
            folder.mkdir(self._mode | (self._mode & 0o444) >> 2, exist_ok=True)
            _sync(folder.parent)

    def _check_root(self) -> None:
        if not self.root.is_dir():
            raise ArchiveError(f"The folder {self.root} does not exist. Make it, or mount it.")

    def _open(self, name: str) -> IO[bytes]:
        return (self.root / name).open("rb")

    def _exists(self, name: str) -> bool:
        self._check_root()
        return (self.root / name).exists()

    def _delete(self, name: str) -> None:
        (self.root / name).unlink()


class InStorage(Place):
    """A Django storage."""

    def __init__(self, label: str, storage: Storage) -> None:
        super().__init__(label)
        self._storage = storage

    def _list(self, folder: str) -> tuple[Names, Names]:
        try:
            folders, files = self._storage.listdir(folder)
        except FileNotFoundError:
            return [], []
        # Azure's storage lists all files below a folder, by their whole paths.
        paths = [name.removeprefix(f"{folder}/").partition("/") for name in files]
        return (
            sorted({*folders, *(name for name, slash, _ in paths if slash)}),
            [name for name, slash, _ in paths if not slash],
        )

    def _save(self, name: str, file: IO[bytes]) -> str:
        return self._storage.save(name, _KeptOpen(file, name))

    def _open(self, name: str) -> IO[bytes]:
        return self._storage.open(name)

    def _exists(self, name: str) -> bool:
        return self._storage.exists(name)

    def _delete(self, name: str) -> None:
        self._storage.delete(name)


class _KeptOpen(File):  # type: ignore[type-arg]
    """A file that a storage cannot close, since its owner goes on using it."""

    def close(self) -> None:
        pass


def is_alias(where: str | os.PathLike[str]) -> bool:
    """Return whether a value of `ARCHIVE` names a storage, and not a folder."""
    return isinstance(where, str) and where in settings.STORAGES


def open_place(where: str | os.PathLike[str]) -> Place:
    """Return the place of an alias in `STORAGES`, or else of a folder."""
    if not is_alias(where):
        return Folder(Path(where).absolute())
    alias = str(where)
    storage = _storage(alias)
    if isinstance(storage, FileSystemStorage):
        return Folder(Path(storage.location or ""), file_mode(alias))
    return InStorage(f"the storage {alias}", read_in_chunks(storage))


def open_private_place(where: str | os.PathLike[str]) -> Place:
    """Return the place to write to. Refuse one that visitors of the site can see."""
    if not is_alias(where) and not Path(where).is_absolute():
        raise ArchiveError(f"{where} is neither an alias in STORAGES nor an absolute path.")
    if where in PUBLIC_STORAGES:
        why = "holds what visitors of the site can see"
    else:
        why = why_public(_storage(str(where)) if is_alias(where) else FileSystemStorage(where))
    if why:
        raise ArchiveError(f"The archive has passwords and sessions, but {where} {why}.")
    return open_place(where)


def _storage(alias: str) -> Storage:
    try:
        return storages[alias]
    except Exception as error:
        why = f"{error}".rstrip(".")
        raise ArchiveError(f"The storage {alias} cannot be used: {why}.") from error


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # Some network file systems cannot sync a folder.
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
