"""Backups in one of the project's `STORAGES`: written and read back in pieces, so that any size is possible."""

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

from raftdjango.ops.members import CommandRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.core.files.storage import Storage

PIECE_BYTES = 1024 * 1024
SERVED = ("default", "staticfiles")
"""Aliases whose files a site shows to its visitors."""


class _Sent(File):  # type: ignore[type-arg]
    """A file that tells how much of it was read."""

    def __init__(self, file: IO[bytes], progress: Callable[[int, int], None]) -> None:
        super().__init__(file)
        self._whole = file
        self._progress = progress

    def read(self, *size: int) -> bytes:
        data = self._whole.read(*size)
        self._progress(self._whole.tell(), self.size)
        return data


def find_storage(alias: str) -> Storage:
    """The storage of that alias, if a backup may be there."""
    usable = ", ".join(sorted(set(settings.STORAGES) - set(SERVED))) or gettext("none yet")
    if alias in SERVED:
        raise CommandRefused(
            gettext(
                "The storage %(alias)s holds what visitors of the site can see, and a backup has passwords and "
                "sessions. Give backups an alias of their own in STORAGES. There are: %(usable)s."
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


def check_free(storage: Storage, name: str) -> None:
    """Refuse a name that is taken: some storages would choose another, some would overwrite."""
    with _explained(name):
        if not storage.exists(name):
            return
    raise CommandRefused(
        gettext("%(name)s is there already. Choose another name, or delete it first.")
        % {"name": name}
    )


def put(
    storage: Storage,
    name: str,
    path: Path,
    sending: Callable[[int, int], None],
    checking: Callable[[int, int], None],
) -> str:
    """Write a file there, and read it back; the name that the storage gave it."""
    with path.open("rb") as file:
        written = hashlib.file_digest(file, "sha256").digest()
    with _explained(name), path.open("rb") as file:
        name = storage.save(name, _Sent(file, sending))
    try:
        with _explained(name):
            found = _read(storage, name, None, path.stat().st_size, checking)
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
def fetched(storage: Storage, name: str, progress: Callable[[int, int], None]) -> Iterator[Path]:
    """A file from there, on this machine as long as the block lasts.  TMPDIR says where there is room."""
    with TemporaryDirectory(prefix="raftctl-") as folder:
        path = Path(folder) / "file"
        with _explained(name), path.open("wb") as file:
            _read(storage, name, file, storage.size(name), progress)
        yield path


def _read(
    storage: Storage,
    name: str,
    into: IO[bytes] | None,
    size: int,
    progress: Callable[[int, int], None],
) -> bytes:
    digest, done = hashlib.sha256(), 0
    with storage.open(name) as file:
        while data := file.read(PIECE_BYTES):
            digest.update(data)
            if into is not None:
                into.write(data)
            done += len(data)
            progress(done, size)
    return digest.digest()


@contextmanager
def _explained(name: str) -> Iterator[None]:
    """Each storage has errors of its own."""
    try:
        yield
    except CommandRefused:
        raise
    except Exception as error:
        raise CommandRefused(
            gettext("The storage failed with %(name)s: %(error)s. Nothing was changed.")
            % {"name": name, "error": f"{error}".rstrip(".") or type(error).__name__}
        ) from error
