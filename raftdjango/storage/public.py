"""Decides which files of a `ReplicatedStorage` anybody may download."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured, SuspiciousFileOperation

from raftdjango.storage.bucket import normalized

OPTION = "public_prefixes"
WHOLE_STORAGE = "/"


class PublicPrefixes:
    """The directories of a storage whose files are public. `name in prefixes` tests a file name."""

    def __init__(self, prefixes: object) -> None:
        # A string would be read as a list of characters, one of which is probably "/".
        if not isinstance(prefixes, list | tuple):
            raise ImproperlyConfigured(
                f'{OPTION} must be a list of directories, such as ["avatars/"], not {prefixes!r}.'
            )
        self.is_whole_storage = WHOLE_STORAGE in prefixes
        self._directories = tuple(
            _directory(prefix) for prefix in prefixes if prefix != WHOLE_STORAGE
        )

    def __contains__(self, name: str) -> bool:
        """Return whether a file is public. A name such as "public/../private/a" never is."""
        if not _is_canonical(name):
            return False
        return self.is_whole_storage or name.startswith(self._directories)


def aliases_with_public_prefixes() -> list[str]:
    """Return the aliases in `STORAGES` that list public prefixes, without loading any storage."""
    storages: dict[str, Any] = settings.STORAGES
    return [
        alias for alias, config in storages.items() if (config.get("OPTIONS") or {}).get(OPTION)
    ]


def _directory(prefix: object) -> str:
    """Return a prefix with a final slash, so that "pub" does not match "public-keys/a"."""
    if not isinstance(prefix, str) or not _is_canonical(prefix.removesuffix("/")):
        raise ImproperlyConfigured(
            f"{OPTION} contains {prefix!r}, which is not a directory relative to the root of the "
            'storage, such as "avatars/".'
        )
    return prefix.removesuffix("/") + "/"


def _is_canonical(name: str) -> bool:
    try:
        return bool(name) and normalized(name) == name
    except SuspiciousFileOperation:
        return False
