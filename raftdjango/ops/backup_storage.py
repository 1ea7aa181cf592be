"""`--storage`: uploads backups to one of the project's `STORAGES`, and downloads them.

Files are streamed in chunks, so a backup may be larger than memory.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, TYPE_CHECKING
from uuid import uuid4

from django.conf import settings
from django.core.files import File
from django.core.files.storage import FileSystemStorage, InvalidStorageError, storages
from django.utils.translation import gettext

from raftdjango.files.durable import sync_folder
from raftdjango.files.privacy import PRIVATE_MODE, PUBLIC_STORAGES, read_in_chunks, why_public
from raftdjango.ops.errors import CommandRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.core.files.storage import Storage

CHUNK_BYTES = 1024 * 1024


class _FileWithProgress(File):  # type: ignore[type-arg]
    """A file that reports, after each read, how much of it has been read."""

    def __init__(self, file: IO[bytes], progress: Callable[[int, int], None]) -> None:
        super().__init__(file)
        self._source = file
        self._progress = progress

    def read(self, *size: int) -> bytes:
        data = self._source.read(*size)
        self._progress(self._source.tell(), self.size)
        return data


def find_storage(alias: str) -> Storage:
    """Return the storage of this alias. Refuse an unknown one, or one that visitors can see."""
    usable = ", ".join(sorted(set(settings.STORAGES) - set(PUBLIC_STORAGES))) or gettext("none yet")
    if alias in PUBLIC_STORAGES:
        raise CommandRefused(
            gettext(
                "The storage %(alias)s holds what visitors of the site can see, and a backup has "
                "passwords and sessions. Give backups an alias of their own in STORAGES. There "
                "are: %(usable)s."
            )
            % {"alias": alias, "usable": usable}
        )
    try:
        storage = storages[alias]
    except InvalidStorageError as error:
        raise CommandRefused(
            gettext("%(error)s Aliases in STORAGES for backups: %(usable)s.")
            % {"error": f"{error}".rstrip(".") + ".", "usable": usable}
        ) from error
    return read_in_chunks(storage)


def find_private_storage(alias: str) -> Storage:
    """Return the storage for a new backup. Also refuse one that shares a public one's place."""
    storage = find_storage(alias)
    if why := why_public(storage):
        raise CommandRefused(
            gettext(
                "The storage %(alias)s %(why)s, and a backup has passwords and sessions. Give it a "
                "private location of its own in its OPTIONS in STORAGES."
            )
            % {"alias": alias, "why": why}
        )
    options = settings.STORAGES[alias].get("OPTIONS", {})
    if isinstance(storage, FileSystemStorage) and "file_permissions_mode" not in options:
        storage.file_permissions_mode = PRIVATE_MODE  # By default anyone may read uploads.
    return storage


def check_name_unused(storage: Storage, name: str) -> None:
    """Refuse a name that exists: some storages would choose another, and some would overwrite."""
    with _storage_errors_as_refusals(name):
        if not storage.exists(name):
            return
    raise CommandRefused(
        gettext("%(name)s is there already. Choose another name, or delete it first.")
        % {"name": name}
    )


def upload(
    storage: Storage,
    name: str,
    path: Path,
    on_sent: Callable[[int, int], None],
    on_checked: Callable[[int, int], None],
) -> str:
    """Upload a file, read it back to check it, and return the name that the storage gave it.

    An upload that fails, or fails the check, is deleted.
    """
    with _storage_errors_as_refusals(name):
        if not isinstance(storage, FileSystemStorage):
            return _save_checked(storage, name, path, on_sent, on_checked)
        # Under its name a file appears only when it is whole, even if this process is killed.
        target = Path(storage.path(name))
        part_name = f"{name}.{uuid4().hex[:8]}.part"
        part = Path(storage.path(part_name))
        umask = os.umask(0o077)  # Django sets a file's mode only after writing it.
        if storage.file_permissions_mode != PRIVATE_MODE:
            os.umask(umask)
        try:
            _save_checked(storage, part_name, path, on_sent, on_checked)
            with part.open("rb") as file:
                os.fsync(file.fileno())
            check_name_unused(storage, name)
            part.rename(target)
            sync_folder(target.parent)
        finally:
            os.umask(umask)
            part.unlink(missing_ok=True)
        return name


def _save_checked(
    storage: Storage,
    name: str,
    path: Path,
    on_sent: Callable[[int, int], None],
    on_checked: Callable[[int, int], None],
) -> str:
    size = path.stat().st_size
    try:
        with path.open("rb") as file:
            name = storage.save(name, _FileWithProgress(file, on_sent))
    except BaseException:
        with suppress(Exception):
            # Another machine may have taken the name meanwhile: delete only a part of this file.
            left = storage.size(name)
            if left < size and _read(storage, name, None, left, on_checked) == _digest(path, left):
                storage.delete(name)
        raise
    try:
        if _read(storage, name, None, size, on_checked) != _digest(path, size):
            raise CommandRefused(
                gettext("The backup was damaged on its way, and is deleted. Run the command again.")
            )
    except BaseException:
        with suppress(Exception):
            storage.delete(name)
        raise
    return name


def _digest(path: Path, size: int) -> bytes:
    """Return the SHA-256 digest of the first `size` bytes of a file."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(min(CHUNK_BYTES, size - file.tell())):
            digest.update(data)
    return digest.digest()


@contextmanager
def downloaded(storage: Storage, name: str, progress: Callable[[int, int], None]) -> Iterator[Path]:
    """Download a file into the temporary folder (`TMPDIR`), and delete it when the context ends."""
    with TemporaryDirectory(prefix="raftctl-") as folder:
        path = Path(folder) / "file"
        with _storage_errors_as_refusals(name), path.open("wb") as file:
            _read(storage, name, file, storage.size(name), progress)
        yield path


def _read(
    storage: Storage,
    name: str,
    into: IO[bytes] | None,
    size: int,
    progress: Callable[[int, int], None],
) -> bytes:
    """Return the SHA-256 digest of a stored file, and copy the file to `into` if that is given."""
    digest, done = hashlib.sha256(), 0
    with storage.open(name) as file:
        while data := file.read(CHUNK_BYTES):
            digest.update(data)
            if into is not None:
                into.write(data)
            done += len(data)
            progress(done, size)
    return digest.digest()


@contextmanager
def _storage_errors_as_refusals(name: str) -> Iterator[None]:
    """Turn any exception into `CommandRefused`, because storages have no common class of errors."""
    try:
        yield
    except CommandRefused:
        raise
    except Exception as error:
        raise CommandRefused(
            gettext("The storage failed with %(name)s: %(error)s. Nothing was changed.")
            % {"name": name, "error": f"{error}".rstrip(".") or type(error).__name__}
        ) from error
