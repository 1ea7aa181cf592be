"""`ReplicatedStorage`, which implements Django's storage API on top of a `Bucket`."""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import urljoin

from django.conf import settings
from django.core.files import File
from django.core.files.storage import Storage
from django.utils.deconstruct import deconstructible
from django.utils.encoding import filepath_to_uri

from raftdjango.storage.bucket import Bucket, normalize_name
from raftdjango.storage.files import StoredFile
from raftdjango.storage.public import PublicPrefixes
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from collections.abc import Sequence

SIZE_MAX = 2 * 1024**3

_max_length: ContextVar[int | None] = ContextVar("max_length", default=None)
"""The `max_length` argument of the current `save()` call. Django doesn't pass it to `_save()`."""


@deconstructible(path="raftdjango.storage.ReplicatedStorage")
class ReplicatedStorage(Storage):
    """A storage that replicates each saved file to a majority of the machines.

    `bucket` separates the files of storages that share a `database`. `size_max` is the maximum
    file size in bytes. `base_url` and `allow_overwrite` work as in Django's `FileSystemStorage`.
    `public_prefixes` lists the directories that `PublicFilesMiddleware` serves to everyone.
    """

    _is_replicated = True
    """Marks this storage as unsafe for backups and archives, which must outlive the cluster."""

    def __init__(
        self,
        *,
        database: str = "files",
        bucket: str = "default",
        base_url: str | None = None,
        size_max: int = SIZE_MAX,
        allow_overwrite: bool = False,
        public_prefixes: Sequence[str] = (),
    ) -> None:
        self._bucket = partial(Bucket, database, bucket, size_max)
        self._base_url = None if base_url is None else base_url.removesuffix("/") + "/"
        self._allow_overwrite = allow_overwrite
        self._public_prefixes = PublicPrefixes(public_prefixes)

    def _open(self, name: str, mode: str = "rb") -> StoredFile:
        return StoredFile(self._bucket(), normalize_name(name), mode)

    def path(self, name: str) -> str:
        """Raise `NotImplementedError`, by which libraries recognize a storage that is not local."""
        raise NotImplementedError(
            "This backend doesn't support absolute paths. ReplicatedStorage keeps its files in a "
            "database, so read a file with its open() method. To copy all files to a directory, "
            f"{instruction('backup', 'BACKUP', '--uploads', 'DIRECTORY')}."
        )

    def exists(self, name: str) -> bool:
        return self._bucket().exists(name)

    def listdir(self, path: str) -> tuple[list[str], list[str]]:
        return self._bucket().listdir(path)

    def delete(self, name: str) -> None:
        self._bucket().delete(name)

    def size(self, name: str) -> int:
        return self._bucket().find(name).size

    def get_created_time(self, name: str) -> datetime:
        return _to_datetime(self._bucket().find(name).created)

    def get_modified_time(self, name: str) -> datetime:
        return _to_datetime(self._bucket().find(name).modified)

    @property
    def base_url(self) -> str | None:
        return settings.MEDIA_URL if self._base_url is None else self._base_url

    def url(self, name: str | None) -> str:
        if self.base_url is None:
            raise ValueError("This file is not accessible via a URL.")
        # Quoting also escapes colons, so `urljoin()` cannot mistake the name for a full URL.
        return urljoin(self.base_url, (filepath_to_uri(name) or "").lstrip("/"))

    def is_name_available(self, name: str, max_length: int | None = None) -> bool:
        if self._allow_overwrite:
            return not (max_length and len(name) > max_length)
        return super().is_name_available(name, max_length)

    def get_alternative_name(self, file_root: str, file_ext: str) -> str:
        if self._allow_overwrite:
            return f"{file_root}{file_ext}"
        return super().get_alternative_name(file_root, file_ext)

    def save(self, name: str | None, content: IO[Any], max_length: int | None = None) -> str:
        """Save a file under an available name, and return that name once the file is replicated."""
        token = _max_length.set(max_length)
        try:
            return super().save(name, content, max_length)
        finally:
            _max_length.reset(token)

    def _save(self, name: str, content: File[Any]) -> str:
        get_available_name = None
        if not self._allow_overwrite:
            get_available_name = partial(self.get_available_name, max_length=_max_length.get())
        store = partial(self._bucket().store, name, get_available_name=get_available_name)
        try:
            path = Path(content.temporary_file_path())  # type: ignore[attr-defined]
        except AttributeError:  # This includes an upload whose `file` is now a buffer.
            return store(content)
        if not path.exists():  # Another storage has moved the file, which is still open.
            return store(content)
        # Like `FileSystemStorage`, save the file that is at this path now. A program that edits an
        # upload, for example to remove its metadata, may have replaced the file that is open.
        with suppress(AttributeError, ValueError):  # The upload need not be open.
            content.flush()
        with path.open("rb") as file:
            return store(File(file))


def bucket_of(storage: Storage | None) -> Bucket | None:
    """Return the bucket of a `ReplicatedStorage`, or None for any other storage."""
    return storage._bucket() if isinstance(storage, ReplicatedStorage) else None


def public_prefixes_of(storage: Storage) -> PublicPrefixes:
    """Return a storage's public prefixes, which are empty unless it is a `ReplicatedStorage`."""
    if isinstance(storage, ReplicatedStorage):
        return storage._public_prefixes
    return PublicPrefixes(())


def _to_datetime(timestamp: float) -> datetime:
    return datetime.fromtimestamp(timestamp, UTC if settings.USE_TZ else None)
