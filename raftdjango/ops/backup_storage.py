"""`--storage`: uploads backups to one of the project's `STORAGES`, and downloads them.

Files are streamed in chunks, so a backup may be larger than memory.
"""

from __future__ import annotations

import hashlib
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, TYPE_CHECKING

from django.conf import settings
from django.core.files import File
from django.core.files.storage import InvalidStorageError, storages
from django.utils.translation import gettext

from raftdjango.ops.errors import CommandRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.core.files.storage import Storage

CHUNK_BYTES = 1024 * 1024
PUBLIC_STORAGES = ("default", "staticfiles")
"""The aliases of the storages whose files a site shows to its visitors."""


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
        return storages[alias]
    except InvalidStorageError as error:
        raise CommandRefused(
            gettext("%(error)s Aliases in STORAGES for backups: %(usable)s.")
            % {"error": f"{error}".rstrip(".") + ".", "usable": usable}
        ) from error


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

    An upload that fails the check is deleted.
    """
    with path.open("rb") as file:
        written = hashlib.file_digest(file, "sha256").digest()
    with _storage_errors_as_refusals(name), path.open("rb") as file:
        name = storage.save(name, _FileWithProgress(file, on_sent))
    try:
        with _storage_errors_as_refusals(name):
            found = _read(storage, name, None, path.stat().st_size, on_checked)
        if found != written:
            raise CommandRefused(
                gettext("%(name)s was damaged on its way, and is deleted. Run the command again.")
                % {"name": name}
            )
    except BaseException:
        with suppress(Exception):
            storage.delete(name)
        raise
    return name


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
