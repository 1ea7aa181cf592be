"""`--storage`: uploads backups to one of the project's `STORAGES`, and downloads them.

Several machines may send a backup under one name at once, and most buckets let the last one
replace the others. So each file has a seal, by which a machine tells its own damaged file, which
it deletes, from the whole file of another, which serves as well as its own.
"""

from __future__ import annotations

import hashlib
import io
import mimetypes
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from django.conf import settings
from django.core.files.storage import FileSystemStorage
from django.utils.translation import gettext

from raftdjango.fileio.locations import CHUNK_BYTES, LocationError, get_storage, open_storage
from raftdjango.fileio.privacy import PUBLIC_STORAGES, exposure_reason, privacy_advice
from raftdjango.fileio.progress import no_progress
from raftdjango.fileio.transfer import digest_of
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.fileio.locations import StorageLocation
    from raftdjango.fileio.progress import Progress

SEAL = slice(24, 28)
"""SQLite's change counter. Its value means nothing, as long as `SEAL_COPY` has the same."""
SEAL_COPY = slice(92, 96)
READS_MAX = 3
"""A download fails, or is a mix of two files, if another machine replaces the file meanwhile."""


class NameTaken(OperationAborted):
    """The storage has another file of this name."""

    def __init__(self, name: str) -> None:
        super().__init__(
            gettext(
                "%(name)s is there already. Unless it is the backup that another machine has just "
                "made, choose another name, or delete it first."
            )
            % {"name": name}
        )


def find_storage(alias: str) -> StorageLocation:
    """Return the storage of this alias. Refuse an unknown one, or one that visitors can see."""
    usable = ", ".join(sorted(set(settings.STORAGES) - set(PUBLIC_STORAGES))) or gettext("none yet")
    if alias in PUBLIC_STORAGES:
        raise OperationAborted(
            gettext(
                "The storage %(alias)s holds what visitors of the site can see, and a backup has "
                "passwords and sessions. Give backups an alias of their own in STORAGES. There "
                "are: %(usable)s."
            )
            % {"alias": alias, "usable": usable}
        )
    try:
        return open_storage(alias)
    except LocationError as error:
        raise OperationAborted(
            gettext("%(error)s Aliases in STORAGES for backups: %(usable)s.")
            % {"error": f"{error.__cause__}".rstrip(".") + ".", "usable": usable}
        ) from error


def find_private_storage(alias: str, name: str = "") -> StorageLocation:
    """Return the storage for a new backup. Also refuse one that would show or spoil it."""
    place, storage = find_storage(alias), get_storage(alias)
    if reason := exposure_reason(storage, name):
        raise OperationAborted(
            gettext(
                "The storage %(alias)s cannot be used, because a backup has passwords and "
                "sessions. %(why)s Give the storage a private location of its own in its OPTIONS "
                "in STORAGES. %(advice)s"
            )
            % {"alias": alias, "why": reason, "advice": privacy_advice(storage)}
        )
    # Google's and Azure's clients unpack such a file as they read it, and S3's if it may pack.
    unpacks = any(hasattr(storage, each) for each in ("blob_chunk_size", "azure_container"))
    if mimetypes.guess_type(name)[1] == "gzip" and (unpacks or getattr(storage, "gzip", False)):
        raise OperationAborted(
            gettext(
                "A backup is not compressed, and under the name %(name)s the storage could not "
                "read it. Choose a name that ends with .sqlite3."
            )
            % {"name": name}
        )
    return place


def check_private_path(path: Path) -> None:
    """Refuse a file of this machine that visitors can see."""
    if reason := exposure_reason(directory := FileSystemStorage(path.absolute())):
        raise OperationAborted(
            gettext("A backup has passwords and sessions. %(why)s %(advice)s")
            % {"why": reason, "advice": privacy_advice(directory)}
        )


def check_name_unused(place: StorageLocation, name: str) -> None:
    """Refuse a name that exists: some storages would choose another, and some would overwrite."""
    with _storage_errors_as_refusals(name):
        if place.exists(name):
            raise NameTaken(name)


def seal(path: Path, subject: str) -> None:
    """Give a backup a checksum of its content and of `subject`, which says what it is a copy of."""
    mark = _seal_of(path, subject)
    with path.open("r+b") as file:
        for field in (SEAL, SEAL_COPY):
            file.seek(field.start)
            file.write(mark)


def _seal_of(path: Path, subject: str) -> bytes:
    with path.open("rb") as file:
        header = bytearray(file.read(SEAL_COPY.stop))
        del header[SEAL_COPY], header[SEAL]
        digest = hashlib.sha256(subject.encode() + header)
        while data := file.read(CHUNK_BYTES):
            digest.update(data)
    return digest.digest()[: SEAL.stop - SEAL.start]


def _header_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(SEAL.stop)


def upload(
    place: StorageLocation, name: str, path: Path, on_sent: Progress, on_checked: Progress
) -> str:
    """Upload a file, read it back to check it, and return the name that the storage gave it.

    Raise `NameTaken` if another file has the name. An upload that is not whole is deleted.
    """
    check_name_unused(place, name)
    with _storage_errors_as_refusals(name):
        try:
            with place.temporary_name(name) as draft:
                saved = _send(place, draft, path, on_sent)
                if not _read_back(place, saved, path, on_checked, is_shared=saved == name):
                    raise NameTaken(name)
        except (LocationError, FileExistsError):
            with suppress(LocationError):
                if place.exists(name):  # Some storages refuse to overwrite.
                    raise NameTaken(name) from None
            raise
    return saved if draft == name else name


def _send(place: StorageLocation, name: str, path: Path, progress: Progress) -> str:
    try:
        with path.open("rb") as file:
            saved = place.save(name, file, progress)
    except BaseException:
        with suppress(Exception):
            if place.size(name) < path.stat().st_size:
                _read_back(place, name, path, no_progress, is_shared=True)
        raise
    if saved != name and place.exists(name):  # The storage has avoided another machine's file.
        with suppress(LocationError):
            place.delete(saved)
        raise NameTaken(name)
    return saved


def _read_back(
    place: StorageLocation, name: str, path: Path, progress: Progress, *, is_shared: bool
) -> bool:
    """Return whether a stored file is that at `path`. If it is a damaged copy of that, delete it.

    `is_shared` says that other machines may write to this name too.
    """
    wanted, size = digest_of(path, no_progress), path.stat().st_size
    for reads in range(1, READS_MAX + 1):
        try:
            if place.read(name, header := _Header(), progress, size) == wanted:
                return True
        except LocationError as error:
            if reads == READS_MAX:  # It may be whole, and another machine may rely on it.
                raise OperationAborted(
                    gettext(
                        "The backup was sent, but is not checked. %(error)s When the storage can "
                        "be read, run the command again with another name."
                    )
                    % {"error": error}
                ) from error
        else:
            if is_shared and not _header_of(path).startswith(header.getvalue()):
                return False
    try:
        place.delete(name)
    except LocationError as error:
        raise OperationAborted(
            gettext("The backup was damaged on its way. %(error)s Delete it, and try again.")
            % {"error": error}
        ) from error
    raise OperationAborted(
        gettext("The backup was damaged on its way, and is deleted. Run the command again.")
    )


class _Header(io.BytesIO):
    """Keeps what is written to it as far as the seal."""

    def write(self, data: bytes) -> int:  # type: ignore[override]
        return super().write(data[: SEAL.stop - self.tell()])


def check_sealed(place: StorageLocation, name: str, subject: str, progress: Progress) -> int:
    """Return the size of a stored file. Raise `NameTaken` if it is no whole backup of `subject`."""
    for _ in range(READS_MAX):
        with suppress(OperationAborted), downloaded(place, name, progress) as path:
            if _header_of(path)[SEAL] == _seal_of(path, subject):
                return path.stat().st_size
    raise NameTaken(name)


@contextmanager
def downloaded(place: StorageLocation, name: str, progress: Progress) -> Iterator[Path]:
    """Download a file into the temporary folder (`TMPDIR`), and delete it when the context ends."""
    size = 0
    with suppress(LocationError):  # S3's storage finds no size if the project has the file's key.
        size = place.size(name)
    with TemporaryDirectory(prefix="raftctl-") as directory:
        path = Path(directory) / "file"
        path.touch(0o600)
        with _storage_errors_as_refusals(name), path.open("wb") as file:
            place.read(name, file, progress, size)
        yield path


@contextmanager
def _storage_errors_as_refusals(name: str) -> Iterator[None]:
    """Turn any exception into `OperationAborted`, because storages have no common class of errors."""
    try:
        yield
    except OperationAborted:
        raise
    except Exception as error:
        cause = error.__cause__ if isinstance(error, LocationError) else error
        raise OperationAborted(
            gettext("The storage failed with %(name)s: %(error)s. Nothing was changed.")
            % {"name": name, "error": f"{cause}".rstrip(".") or type(cause).__name__}
        ) from error
