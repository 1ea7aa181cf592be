"""`--storage`: uploads backups to one of the project's `STORAGES`, and downloads them.

Several machines may upload a backup under the same name at the same time, and in most buckets the
last upload overwrites the others. Each file therefore has a *seal*, a checksum in its header. The
seal lets a machine tell whether a stored file is a corrupt copy of its own upload or an intact
upload from another machine. A corrupt copy is deleted, whereas another machine's upload is an
equally good backup.
"""

from __future__ import annotations

import hashlib
import io
import mimetypes
import posixpath
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING
from uuid import uuid4

from django.conf import settings
from django.core.files.storage import FileSystemStorage
from django.utils.translation import gettext

from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.errors import OperationAborted, OutOfSpace
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.locations import CHUNK_BYTES, LocationError, get_storage, open_storage
from raftdjango.utils.files.privacy import PUBLIC_STORAGES, exposure_reason, privacy_advice
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.space import FULL_ERRNOS, is_full
from raftdjango.utils.files.temporary import check_space, checking_space
from raftdjango.utils.files.transfer import digest_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from raftdjango.utils.files.locations import StorageLocation
    from raftdjango.utils.files.progress import ProgressCallback

SEAL_FIELD = slice(24, 28)
"""The header bytes that hold the seal. SQLite uses these bytes for the file change counter.

The counter may have any value, provided that the bytes at `SEAL_COPY_FIELD` have the same value.
"""
SEAL_COPY_FIELD = slice(92, 96)
READ_ATTEMPTS_MAX = 3
"""Maximum number of attempts to read a stored backup.

If another machine replaces the file during a download, the download can fail or return a mixture
of both files.
"""
CLAIM_PREFIX = ".writing-"


class NameAlreadyExists(OperationAborted):
    """Raised when the storage already contains a different file with the requested name."""

    def __init__(self, name: str) -> None:
        super().__init__(
            gettext(
                "%(name)s already exists in the storage. Unless the file is a backup that another "
                "machine has just made, choose another name or delete the existing file first."
            )
            % {"name": name}
        )


def find_storage(alias: str) -> StorageLocation:
    """Return the storage for `alias`. Raise `OperationAborted` for an unknown or public storage."""
    usable_aliases = sorted(set(settings.STORAGES) - set(PUBLIC_STORAGES))
    formatted_aliases = ", ".join(usable_aliases) if usable_aliases else gettext("none")
    if alias in PUBLIC_STORAGES:
        raise OperationAborted(
            gettext(
                "The storage %(alias)s holds files that are visible to the site's visitors, but a "
                "backup contains passwords and sessions. Add a separate alias for backups to "
                "STORAGES. Aliases available for backups: %(usable)s."
            )
            % {"alias": alias, "usable": formatted_aliases}
        )
    try:
        return open_storage(alias)
    except LocationError as error:
        raise OperationAborted(
            gettext("%(error)s Aliases in STORAGES that are available for backups: %(usable)s.")
            % {"error": f"{error.__cause__}".rstrip(".") + ".", "usable": formatted_aliases}
        ) from error


def find_private_storage(alias: str, name: str = "") -> StorageLocation:
    """Return the storage for a new backup called `name`.

    Raise `OperationAborted` if the backup would be publicly accessible or could not be read back.
    """
    location = find_storage(alias)
    storage = get_storage(alias)
    if reason := exposure_reason(storage, name):
        raise OperationAborted(
            gettext(
                "The storage %(alias)s cannot be used for backups, which contain passwords and "
                "sessions. %(reason)s In the STORAGES setting, configure a separate, private "
                "location in this storage's OPTIONS. %(advice)s"
            )
            % {"alias": alias, "reason": reason, "advice": privacy_advice(storage)}
        )
    # The Google Cloud and Azure clients decompress files with a gzip extension when reading them.
    # The S3 storage does the same if its `gzip` option is enabled.
    is_google_or_azure = hasattr(storage, "blob_chunk_size") or hasattr(storage, "azure_container")
    has_gzip_extension = mimetypes.guess_type(name)[1] == "gzip"
    if has_gzip_extension and (is_google_or_azure or getattr(storage, "gzip", False)):
        raise OperationAborted(
            gettext(
                "Backups are not compressed, but the storage would treat %(name)s as a gzip file "
                "and fail to read it. Choose a name that ends with .sqlite3."
            )
            % {"name": name}
        )
    return location


def check_private_path(path: Path) -> None:
    """Raise `OperationAborted` if a local file at `path` may be publicly accessible."""
    directory = FileSystemStorage(path.absolute())
    if reason := exposure_reason(directory):
        raise OperationAborted(
            gettext(
                "A backup contains passwords and sessions, so it must be kept private. %(reason)s "
                "%(advice)s"
            )
            % {"reason": reason, "advice": privacy_advice(directory)}
        )


def check_name_unused(location: StorageLocation, name: str) -> None:
    """Raise `NameAlreadyExists` if the storage already contains a file called `name`.

    Depending on the storage, saving would otherwise overwrite that file or pick a different name.
    """
    with _translate_storage_errors(name):
        if location.exists(name):
            raise NameAlreadyExists(name)


@contextmanager
def claiming(location: StorageLocation, directory: str, names: Collection[str]) -> Iterator[None]:
    """Reserve the names in a directory for this process, or raise `OperationAborted`.

    A bucket lets one upload overwrite another, which would invalidate a manifest. Each writer saves
    its own claim before it lists the directory, so of two writers, at least one sees the other.
    """
    for name in names:
        check_name_unused(location, posixpath.join(directory, name))
    claim = posixpath.join(directory, CLAIM_PREFIX + uuid4().hex)
    with _translate_storage_errors(claim):
        location.save(claim, io.BytesIO(b"A backup is being written to this directory.\n"))
    try:
        listed = []
        with suppress(LocationError):  # A backup needs no permission to list files.
            listed = location.list(directory)[1]
        for name in set(listed) - {posixpath.basename(claim)}:
            if name in names or name.startswith(CLAIM_PREFIX):
                raise OperationAborted(
                    f"No backup was made, because another command has begun a backup in "
                    f"{directory} in {location.label}. Run the command on only one machine, or "
                    "choose a new directory."
                )
        yield
    finally:
        with suppress(LocationError):  # A bucket may deny deletions to protect the backups.
            location.delete(claim)


def seal(path: Path, subject: str) -> None:
    """Compute a checksum over the backup and `subject`, and store it in the backup's header.

    `subject` identifies the data that was backed up.
    """
    checksum = _compute_seal(path, subject)
    with unsynced.open_file(path, "r+b") as file:
        for field in (SEAL_FIELD, SEAL_COPY_FIELD):
            file.seek(field.start)
            file.write(checksum)


def _compute_seal(path: Path, subject: str) -> bytes:
    with path.open("rb") as file:
        header = bytearray(file.read(SEAL_COPY_FIELD.stop))
        del header[SEAL_COPY_FIELD], header[SEAL_FIELD]
        digest = hashlib.sha256(subject.encode() + header)
        while data := file.read(CHUNK_BYTES):
            digest.update(data)
    return digest.digest()[: SEAL_FIELD.stop - SEAL_FIELD.start]


def _read_header(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(SEAL_FIELD.stop)


def upload(
    location: StorageLocation,
    name: str,
    path: Path,
    on_sent: ProgressCallback,
    on_checked: ProgressCallback,
) -> str:
    """Upload a file, verify it by reading it back, and return its name in the storage.

    Raise `NameAlreadyExists` if a different file has that name. Delete an incomplete or corrupt
    upload.
    """
    check_name_unused(location, name)
    with _translate_storage_errors(name):
        try:
            with location.temporary_name(name) as upload_name:
                saved_name = _send(location, upload_name, path, on_sent)
                if not _verify_upload(
                    location, saved_name, path, on_checked, is_name_shared=saved_name == name
                ):
                    raise NameAlreadyExists(name)
        except (LocationError, FileExistsError):
            with suppress(LocationError):
                # Some storages raise an error instead of overwriting an existing file.
                if location.exists(name):
                    raise NameAlreadyExists(name) from None
            raise
    return saved_name if upload_name == name else name


def _send(location: StorageLocation, name: str, path: Path, progress: ProgressCallback) -> str:
    """Save a file and return its name in the storage. Try to delete a partial upload on failure."""
    try:
        with path.open("rb") as file:
            saved_name = location.save(name, file, progress)
    except BaseException:
        with suppress(Exception):
            if location.size(name) < path.stat().st_size:
                _verify_upload(location, name, path, no_progress, is_name_shared=True)
        raise
    if saved_name != name and location.exists(name):
        # The storage picked a different name because another machine uploaded its file first.
        with suppress(LocationError):
            location.delete(saved_name)
        raise NameAlreadyExists(name)
    return saved_name


def _verify_upload(
    location: StorageLocation,
    name: str,
    path: Path,
    progress: ProgressCallback,
    *,
    is_name_shared: bool,
) -> bool:
    """Return whether the stored file is identical to the local file at `path`.

    If the stored file is a corrupt copy of the local file, delete it and raise `OperationAborted`.
    Pass `is_name_shared=True` if other machines may also write to `name`.
    """
    expected_digest = digest_of(path, no_progress)
    size = path.stat().st_size
    for attempt in range(1, READ_ATTEMPTS_MAX + 1):
        header = _HeaderBuffer()
        try:
            if location.read(name, header, progress, size) == expected_digest:
                return True
        except LocationError as error:
            if is_full(error, path.parent):
                raise OutOfSpace(
                    gettext(
                        "The backup was uploaded but could not be verified. %(error)s Free some "
                        "space, and run the command again with a different name."
                    )
                    % {"error": error}
                ) from error
            if attempt == READ_ATTEMPTS_MAX:
                # Keep the file. It may be intact, and another machine may be relying on it.
                raise OperationAborted(
                    gettext(
                        "The backup was uploaded but could not be verified. %(error)s Once the "
                        "storage is readable, run the command again with a different name."
                    )
                    % {"error": error}
                ) from error
        else:
            if is_name_shared and not _read_header(path).startswith(header.getvalue()):
                return False
    try:
        location.delete(name)
    except LocationError as error:
        raise OperationAborted(
            gettext(
                "The backup was corrupted during the upload and could not be deleted. %(error)s "
                "Delete the file from the storage and run the command again."
            )
            % {"error": error}
        ) from error
    raise OperationAborted(
        gettext(
            "The backup was corrupted during the upload and has been deleted. Run the command "
            "again."
        )
    )


class _HeaderBuffer(io.BytesIO):
    """A buffer that keeps a file's header up to the end of the seal and discards the rest."""

    def write(self, data: bytes) -> int:  # type: ignore[override]
        return super().write(data[: SEAL_FIELD.stop - self.tell()])


def check_sealed(
    location: StorageLocation, name: str, subject: str, progress: ProgressCallback
) -> int:
    """Verify the seal of a stored file, and return the file's size.

    Raise `NameAlreadyExists` if the file is not an intact backup of `subject`.
    """
    for _ in range(READ_ATTEMPTS_MAX):
        try:
            with downloaded(location, name, progress) as path:
                if _read_header(path)[SEAL_FIELD] == _compute_seal(path, subject):
                    return path.stat().st_size
        except OutOfSpace:
            raise
        except OperationAborted:
            continue
    raise NameAlreadyExists(name)


@contextmanager
def downloaded(location: StorageLocation, name: str, progress: ProgressCallback) -> Iterator[Path]:
    """Download a file to a scratch directory. Delete the directory on exit."""
    size = 0
    # The S3 storage cannot report the size of a file encrypted with a customer-provided key.
    with suppress(LocationError):
        size = location.size(name)
    with scratch_directory() as directory:
        path = directory / "file"
        with (
            _translate_storage_errors(name),
            reporting_full_disk(directory),
            unsynced.open_file(path, "wb") as file,
        ):
            check_space(directory, size)
            location.read(name, file, checking_space(directory, progress), size)
        yield path


@contextmanager
def _translate_storage_errors(name: str) -> Iterator[None]:
    """Convert any exception to `OperationAborted`. Storages have no common exception class."""
    try:
        yield
    except OperationAborted:
        raise
    except Exception as error:
        cause = error.__cause__ if isinstance(error, LocationError) else error
        if isinstance(cause, OSError) and cause.errno in FULL_ERRNOS:
            raise OutOfSpace(
                gettext(
                    "%(name)s could not be written, because the storage's disk is full. Free some "
                    "space there, and try again."
                )
                % {"name": name}
            ) from error
        raise OperationAborted(
            gettext("The storage reported an error for %(name)s: %(error)s. Nothing was changed.")
            % {"name": name, "error": f"{cause}".rstrip(".") or type(cause).__name__}
        ) from error
