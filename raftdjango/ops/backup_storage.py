"""`--storage`: uploads backups to one of the project's `STORAGES`, and downloads them."""

from __future__ import annotations

import hashlib
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from django.conf import settings
from django.utils.translation import gettext

from raftdjango.files.places import CHUNK_BYTES, PlaceError, get_storage, open_storage
from raftdjango.files.privacy import PUBLIC_STORAGES, why_public
from raftdjango.ops.errors import CommandRefused

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.files.places import InStorage
    from raftdjango.files.progress import Progress


def find_storage(alias: str) -> InStorage:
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
        return open_storage(alias)
    except PlaceError as error:
        raise CommandRefused(
            gettext("%(error)s Aliases in STORAGES for backups: %(usable)s.")
            % {"error": f"{error.__cause__}".rstrip(".") + ".", "usable": usable}
        ) from error


def find_private_storage(alias: str) -> InStorage:
    """Return the storage for a new backup. Also refuse one that shares a public one's place."""
    place = find_storage(alias)
    if why := why_public(get_storage(alias)):
        raise CommandRefused(
            gettext(
                "The storage %(alias)s %(why)s, and a backup has passwords and sessions. Give it a "
                "private location of its own in its OPTIONS in STORAGES."
            )
            % {"alias": alias, "why": why}
        )
    return place


def check_name_unused(place: InStorage, name: str) -> None:
    """Refuse a name that exists: some storages would choose another, and some would overwrite."""
    with _storage_errors_as_refusals(name):
        if not place.exists(name):
            return
    raise CommandRefused(
        gettext("%(name)s is there already. Choose another name, or delete it first.")
        % {"name": name}
    )


def upload(place: InStorage, name: str, path: Path, on_sent: Progress, on_checked: Progress) -> str:
    """Upload a file, read it back to check it, and return the name that the storage gave it.

    An upload that fails, or fails the check, is deleted.
    """
    with _storage_errors_as_refusals(name), place.drafting(name) as draft:
        saved = _save_checked(place, draft, path, on_sent, on_checked)
        if draft == name:
            return saved
        check_name_unused(place, name)  # Another machine may have taken it meanwhile.
    return name


def _save_checked(
    place: InStorage, name: str, path: Path, on_sent: Progress, on_checked: Progress
) -> str:
    size = path.stat().st_size
    try:
        with path.open("rb") as file:
            name = place.save(name, file, on_sent)
    except BaseException:
        with suppress(Exception):
            # Another machine may have taken the name meanwhile: delete only a part of this file.
            left = place.size(name)
            if left < size and place.read(name, None, on_checked, left) == _digest(path, left):
                place.delete(name)
        raise
    try:
        if place.read(name, None, on_checked, size) != _digest(path, size):
            raise CommandRefused(
                gettext("The backup was damaged on its way, and is deleted. Run the command again.")
            )
    except BaseException:
        with suppress(Exception):
            place.delete(name)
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
def downloaded(place: InStorage, name: str, progress: Progress) -> Iterator[Path]:
    """Download a file into the temporary folder (`TMPDIR`), and delete it when the context ends."""
    with TemporaryDirectory(prefix="raftctl-") as folder:
        path = Path(folder) / "file"
        with _storage_errors_as_refusals(name), path.open("wb") as file:
            place.read(name, file, progress, place.size(name))
        yield path


@contextmanager
def _storage_errors_as_refusals(name: str) -> Iterator[None]:
    """Turn any exception into `CommandRefused`, because storages have no common class of errors."""
    try:
        yield
    except CommandRefused:
        raise
    except Exception as error:
        cause = error.__cause__ if isinstance(error, PlaceError) else error
        raise CommandRefused(
            gettext("The storage failed with %(name)s: %(error)s. Nothing was changed.")
            % {"name": name, "error": f"{cause}".rstrip(".") or type(cause).__name__}
        ) from error
