"""Locations for backups and the archive: a directory, or one of the project's `STORAGES`.

Files are streamed in chunks, so they do not have to fit in memory.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
from abc import ABC, abstractmethod
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import urlsplit
from uuid import uuid4

from django.conf import settings
from django.core.files import File
from django.core.files.storage import FileSystemStorage, storages

from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.space import FULL_ERRNOS
from raftdjango.utils.files.temporary import (
    DiskFull,
    check_space,
    redirecting_libraries,
    upload_directory,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.files.storage import Storage

    from raftdjango.utils.files.progress import ProgressCallback

Names = list[str]

CHUNK_BYTES = 1024 * 1024
PRIVATE_MODE = 0o600
_NOT_ATOMIC_MESSAGE = (
    "{backend} exposes partially written files and lets concurrent writers corrupt them."
)
_UNSAFE_BACKENDS = {
    "storages.backends.apache_libcloud": "{backend} does not list directories.",
    "storages.backends.dropbox": "{backend} does not list all of the files in a large directory.",
    "storages.backends.ftp": _NOT_ATOMIC_MESSAGE,
    "storages.backends.sftpstorage": _NOT_ATOMIC_MESSAGE,
}
"""Maps each unsafe django-storages backend to a message template that explains the problem.

Only the S3, Google Cloud Storage and Azure backends are safe.
"""
SAFE_LOCATION_ADVICE = (
    "Use a local or mounted directory, or a bucket on S3, Google Cloud Storage or Azure."
)

CHECKSUM_OPTIONS = ("request_checksum_calculation", "response_checksum_validation")
AMAZON_DOMAINS = (".amazonaws.com", ".amazonaws.com.cn")

_descriptions: dict[Any, Any] = {}


class LocationError(Exception):
    """Raised when an operation on a location fails. The message consists of complete sentences."""


class FileMissing(LocationError):
    """Raised when a file does not exist in a location."""


class Location(ABC):
    """Base class for file stores that identify files by slash-separated paths.

    A location can be used from any thread. All failures are raised as `LocationError`.
    """

    def __init__(self, label: str) -> None:
        self.label = label

    def list(self, directory: str) -> tuple[Names, Names]:
        """Return the names of a directory's subdirectories and files.

        Both lists are empty if the directory does not exist.
        """
        with self._translate_errors("list", directory):
            return self._list(directory)

    def save(self, name: str, file: IO[bytes], progress: ProgressCallback = no_progress) -> str:
        """Store a file durably and return the name under which it was stored."""
        with self._translate_errors("write", name):
            return self._save(name, _Upload(file, name, progress))

    def read(
        self,
        name: str,
        into: IO[bytes] | None = None,
        progress: ProgressCallback = no_progress,
        size: int = 0,
    ) -> bytes:
        """Read a stored file and return its SHA-256 digest, optionally copying the data to `into`.

        `size` is passed to `progress` as the total. Raise `FileMissing` if the file does not exist.
        """
        digest = hashlib.sha256()
        bytes_read = 0
        with self._translate_errors("read", name):
            try:
                with self._open(name, size) as file:
                    while data := file.read(CHUNK_BYTES):
                        digest.update(data)
                        if into is not None:
                            into.write(data)
                        bytes_read += len(data)
                        progress(bytes_read, size)
            except Exception as error:
                if isinstance(error, OSError) and error.errno in FULL_ERRNOS:
                    raise LocationError(
                        f"This machine has no room for a copy of {name}. "
                        + (str(error) if isinstance(error, DiskFull) else "The disk is full.")
                    ) from error
                if self._exists(name):
                    raise
                raise FileMissing(f"{name} is missing.") from error
        return digest.digest()

    def exists(self, name: str) -> bool:
        """Return whether a file exists.

        In some storages, this can return True before the file appears in directory listings.
        """
        with self._translate_errors("find", name):
            return self._exists(name)

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""
        with self._translate_errors("delete", name), suppress(FileNotFoundError):
            self._delete(name)

    @contextmanager
    def _translate_errors(self, action: str, name: str) -> Iterator[None]:
        """Convert any exception raised in the block to `LocationError`."""
        try:
            yield
        except LocationError:
            raise
        except Exception as error:  # Storage backends do not share a common exception class.
            reason = (
                getattr(error, "strerror", None) or f"{error}".rstrip(".") or type(error).__name__
            )
            raise LocationError(f"Cannot {action} {name} in {self.label}: {reason}.") from error

    @abstractmethod
    def _list(self, directory: str) -> tuple[Names, Names]: ...
    @abstractmethod
    def _save(self, name: str, file: _Upload) -> str: ...
    @abstractmethod
    def _open(self, name: str, expected_size: int) -> IO[bytes]: ...
    @abstractmethod
    def _exists(self, name: str) -> bool: ...
    @abstractmethod
    def _delete(self, name: str) -> None: ...


class DirectoryLocation(Location):
    """A location in a directory of the file system.

    The root directory is never created automatically, because a missing root often means that a
    disk is not mounted.
    """

    def __init__(self, root: Path, mode: int = PRIVATE_MODE) -> None:
        super().__init__(str(root))
        self.root = root
        self._mode = mode

    def modified_at(self, name: str) -> float:
        """Return the Unix time at which a file was last modified."""
        with self._translate_errors("find", name):
            return (self.root / name).stat().st_mtime

    def remove_abandoned(self, directory: str) -> None:
        """Delete partial files left behind by processes that were killed while writing."""
        unsynced.remove_abandoned(self.root / directory, "*/*.part")

    def _list(self, directory: str) -> tuple[Names, Names]:
        try:
            with os.scandir(self.root / directory) as iterator:
                entries = [(entry.name, entry.is_dir()) for entry in iterator]
        except FileNotFoundError:
            self._check_root()
            entries = []
        directories = [name for name, is_dir in entries if is_dir]
        files = [name for name, is_dir in entries if not is_dir]
        return directories, files

    def _save(self, name: str, file: _Upload) -> str:
        path = self.root / name
        self._create_directory(path.parent)
        flusher = durable.IncrementalFlusher()
        with (
            durable.replacing(path, path.with_name(f"{uuid4().hex}.part")) as temporary_path,
            unsynced.open_file(temporary_path, "xb", self._mode) as target,
        ):
            while data := file.read(16 * CHUNK_BYTES):
                target.write(data)
                target.flush()
                flusher.flush(target.fileno())
        return name

    def _create_directory(self, directory: Path) -> None:
        if directory == self.root:
            self._check_root()
        elif not directory.is_dir():
            self._create_directory(directory.parent)
            # Grant execute permission on the directory to everyone who may read the files.
            execute_bits = (self._mode & 0o444) >> 2
            durable.make_directory(directory, self._mode | execute_bits)

    def _check_root(self) -> None:
        if not self.root.is_dir():
            raise LocationError(f"The directory {self.root} does not exist. Create or mount it.")

    def _open(self, name: str, expected_size: int) -> IO[bytes]:
        return (self.root / name).open("rb")

    def _exists(self, name: str) -> bool:
        self._check_root()
        # Since Python 3.14, `Path.exists()` hides all errors. A backup whose manifest cannot be
        # read would then be deleted as unfinished.
        try:
            (self.root / name).stat()
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def _delete(self, name: str) -> None:
        durable.remove(self.root / name)


class StorageLocation(Location):
    """A location backed by a Django storage."""

    def __init__(self, label: str, storage: Storage) -> None:
        super().__init__(label)
        self._storage = storage

    def modified_at(self, name: str) -> float:
        """Return the Unix time at which a file was stored."""
        with self._translate_errors("find", name):
            return self._storage.get_modified_time(name).timestamp()

    def size(self, name: str) -> int:
        """Return the size of a stored file in bytes."""
        with self._translate_errors("find", name):
            return self._storage.size(name)

    @contextmanager
    def temporary_name(self, name: str) -> Iterator[str]:
        """Yield a name under which to save a file. When the block exits, the file is at `name`.

        This implementation yields `name` itself. Subclasses that can rename files yield a temporary
        name instead, and raise `FileExistsError` if `name` already exists when the block exits.
        """
        yield name

    def _list(self, directory: str) -> tuple[Names, Names]:
        try:
            directories, files = self._storage.listdir(directory)
        except FileNotFoundError:
            return [], []
        # The Azure backend lists files recursively and returns their full paths in the container.
        # Convert these paths to the names of the directory's immediate children.
        location = getattr(self._storage, "location", "")
        full_prefix = posixpath.normpath(f"{location}/{directory}").lstrip("./") + "/"
        directory_names = set(directories)
        file_names = []
        for path in files:
            prefix = full_prefix if path.startswith(full_prefix) else f"{directory}/"
            name, slash, _ = path.removeprefix(prefix).partition("/")
            if slash:
                directory_names.add(name)
            else:
                file_names.append(name)
        return sorted(directory_names), file_names

    def _save(self, name: str, file: _Upload) -> str:
        with explaining_checksum_errors():
            return self._storage.save(name, file)

    def _open(self, name: str, expected_size: int) -> IO[bytes]:
        # A remote storage downloads the whole file to a temporary file, either in `open()` or when
        # the `file` property is first used.
        with redirecting_libraries(expected_size), ExitStack() as on_failure:
            file = on_failure.enter_context(self._storage.open(name))
            if isinstance(getattr(type(file), "file", None), property):
                # Azure's file objects cannot report their size without downloading the file.
                is_azure = hasattr(self._storage, "azure_container")
                size = self._storage.size(name) if is_azure else file.size
                if size > CHUNK_BYTES:
                    check_space(upload_directory(size), size)
                with redirecting_libraries(size):
                    _ = file.file
            on_failure.pop_all()
        return file

    def _exists(self, name: str) -> bool:
        return self._storage.exists(name)

    def _delete(self, name: str) -> None:
        self._storage.delete(name)


class LocalStorageLocation(StorageLocation):
    """A location that calls the methods of a `FileSystemStorage`, which a project may override.

    Unlike `DirectoryLocation`, this class changes the process-wide umask while it saves a file, so
    it must not be used in the raftnode.
    """

    _storage: FileSystemStorage

    def __init__(self, label: str, storage: FileSystemStorage, mode: int) -> None:
        super().__init__(label, storage)
        self._mode = mode

    @contextmanager
    def temporary_name(self, name: str) -> Iterator[str]:
        """Yield a temporary file name, and rename that file to `name` when the block exits."""
        temporary_name = f"{name}.{uuid4().hex[:8]}{unsynced.PARTIAL_SUFFIX}"
        path = Path(self._storage.path(name))
        temporary_path = Path(self._storage.path(temporary_name))
        unsynced.remove_abandoned(path.parent)
        try:
            yield temporary_name
            durable.rename_exclusively(temporary_path, path)
        finally:
            unsynced.remove(temporary_path)

    def _save(self, name: str, file: _Upload) -> str:
        self._storage.file_permissions_mode = self._mode
        # Django sets the file's mode only after writing it, so use the umask to keep it private.
        umask = os.umask(0o077)
        if self._mode != PRIVATE_MODE:
            os.umask(umask)
        try:
            name = super()._save(name, file)
        finally:
            os.umask(umask)
        durable.sync_with_parents(Path(self._storage.path(name)))
        return name


class _Upload(File):  # type: ignore[type-arg]
    """A file wrapper that reports read progress and prevents the storage from closing the file."""

    def __init__(self, file: IO[bytes], name: str, progress: ProgressCallback) -> None:
        super().__init__(file, name)
        self._source = file
        self._progress = progress

    def read(self, *size: int) -> bytes:
        data = self._source.read(*size)
        self._progress(self._source.tell(), self.size)
        return data

    def close(self) -> None:
        pass  # The caller still needs the underlying file and is responsible for closing it.


def is_alias(where: str | os.PathLike[str]) -> bool:
    """Return whether `where` is an alias in `STORAGES` rather than a directory path."""
    return isinstance(where, str) and where in settings.STORAGES


def open_location(where: str | os.PathLike[str]) -> Location:
    """Return the location for a directory path or an alias in `STORAGES`.

    If the alias refers to a `FileSystemStorage`, its directory is accessed directly through a
    `DirectoryLocation`.
    """
    if not is_alias(where):
        return DirectoryLocation(Path(where).absolute())
    alias = str(where)
    storage = get_storage(alias)
    if isinstance(storage, FileSystemStorage):
        return DirectoryLocation(Path(storage.location or ""), _file_mode(alias))
    return open_storage(alias)


def open_storage(alias: str) -> StorageLocation:
    """Return a location that performs all file operations through the storage named `alias`."""
    storage = get_storage(alias)
    label = f"the storage {alias}"
    if isinstance(storage, FileSystemStorage):
        return LocalStorageLocation(label, storage, _file_mode(alias))
    # By default, django-storages downloads a whole file into memory.
    if getattr(storage, "max_memory_size", None) == 0:
        storage.max_memory_size = CHUNK_BYTES  # type: ignore[attr-defined]
    omit_optional_checksums(storage)
    share_api_descriptions(storage)
    return StorageLocation(label, storage)


def get_storage(alias: str) -> Storage:
    """Return the Django storage for an alias, or raise `LocationError`."""
    try:
        return storages[alias]
    except Exception as error:
        reason = f"{error}".rstrip(".")
        raise LocationError(f"The storage {alias} cannot be used: {reason}.") from error


def unsafe_backend_reason(storage: Storage) -> str | None:
    """Return the reason why a storage is unsafe for backups and the archive.

    Return None if the storage's backend is not known to be unsafe.
    """
    for storage_class in type(storage).__mro__:
        if template := _UNSAFE_BACKENDS.get(storage_class.__module__):
            return template.format(backend=storage_class.__name__)
    return None


def _file_mode(alias: str) -> int:
    """Return the mode for new files in a file system storage.

    The default is owner-only access, because Django's default would make the files world-readable.
    """
    options = settings.STORAGES[alias].get("OPTIONS", {})
    return options.get("file_permissions_mode") or PRIVATE_MODE


def omit_optional_checksums(storage: Any) -> None:
    """Adjust an `S3Storage` that has a custom endpoint, but keep any option that the user has set.

    This function makes no requests, and ignores other kinds of storage.

    Since version 1.36, boto3 adds checksum headers and trailers that some of those services reject.
    Backups don't depend on them: each backup is read back, and archive files have their own
    checksums.
    """
    # Early 1.14 releases of django-storages have only the attribute `config`.
    attribute = "client_config" if hasattr(storage, "client_config") else "config"
    config: Any = getattr(storage, attribute, None)
    unset = [name for name in CHECKSUM_OPTIONS if getattr(config, name, "unsupported") is None]
    if unset and (options := _choose_options(storage, unset)):
        from botocore.config import Config

        setattr(storage, attribute, config.merge(Config(**options)))
        # This discards any connections that were opened with the previous configuration.
        storage.__setstate__(storage.__getstate__())


@contextmanager
def explaining_checksum_errors() -> Iterator[None]:
    """Add advice to an upload's error if it mentions a checksum header."""
    try:
        yield
    except Exception as error:
        if not re.search("content-md5|x-amz-checksum", str(error), re.IGNORECASE):
            raise
        raise OSError(
            f"{str(error).rstrip('.')}. If the bucket requires checksums, set the environment "
            "variable AWS_REQUEST_CHECKSUM_CALCULATION=when_supported."
        ) from error


def _choose_options(storage: Any, names: list[str]) -> dict[str, str]:
    from botocore.configprovider import ConfiguredEndpointProvider
    from botocore.exceptions import BotoCoreError
    from botocore.session import Session

    try:
        session = Session(profile=storage.session_profile or None)
        profile = session.get_scoped_config()
        provider = ConfiguredEndpointProvider(session.full_config, profile, "s3")
        endpoint = storage.endpoint_url
        if not endpoint and not session.get_config_variable("ignore_configured_endpoint_urls"):
            endpoint = provider.provide()
        if not _is_other_service(endpoint):
            return {}
    except (BotoCoreError, ValueError):
        return {}  # The storage's first request reports the invalid configuration.
    return {
        name: "when_required"
        for name in names
        if name not in profile and f"AWS_{name.upper()}" not in os.environ
    }


def _is_other_service(endpoint: str | None) -> bool:
    host = urlsplit(endpoint or "").hostname
    return host is not None and not host.endswith(AMAZON_DOMAINS)


def share_api_descriptions(storage: Any) -> None:
    """Adjust an `S3Storage`. Ignore other storages, and versions that work differently.

    django-storages creates a boto session for each thread, and each session parses about 12 MiB of
    JSON for itself. A raftnode has two such threads for each database.
    """
    create_session = getattr(storage, "_create_session", None)
    if create_session is None or "_create_session" in vars(storage):
        return

    def create_sharing_session() -> Any:
        session = create_session()
        with suppress(AttributeError):
            session._loader._cache = _descriptions
        return session

    storage._create_session = create_sharing_session
