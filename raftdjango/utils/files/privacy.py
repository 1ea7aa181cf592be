"""Detects storages and directories whose files may be publicly accessible.

Backups and the archive contain all of the site's data, so they must not be written to such a
location. The checks only inspect settings and never contact a storage service, so they cannot
detect access that is granted by a bucket policy or by the web server's configuration.
"""

from __future__ import annotations

import posixpath
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import settings
from django.core.files.storage import FileSystemStorage
from django.utils.module_loading import import_string
from django.utils.translation import gettext

from raftdjango.utils.files.locations import LocationError, get_storage, is_alias, open_location

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.files.storage import Storage

    from raftdjango.utils.files.locations import Location

PUBLIC_STORAGES = ("default", "staticfiles")
"""Aliases of the storages whose files are served to the site's visitors."""
_PUBLIC_ACL_WORDS = ("public", "authenticated", "allusers")
"""Substrings that identify a public ACL or grant.

An "authenticated" ACL counts as public because it applies to every customer of the cloud provider.
"""


def exposure_reason(storage: Storage, name: str = "") -> str | None:
    """Return the reason why a storage's files may be public, or None if they appear to be private.

    If `name` is given, check that particular path within the storage.
    """
    if getattr(storage, "_is_replicated", False):
        return gettext("The storage keeps its files in the cluster itself.")
    if isinstance(storage, FileSystemStorage):
        return _directory_exposure_reason(storage, name)
    if reason := _bucket_exposure_reason(storage, name):
        return reason
    if option := _public_acl_option(storage, name):
        message = gettext("The storage's %(option)s option makes its files public.")
        return message % {"option": option}
    return None


def privacy_advice(storage: Storage) -> str:
    """Return instructions for fixing a storage that `exposure_reason()` reports as public."""
    if hasattr(storage, "azure_container"):
        advice = gettext(
            'Set "azure_container" to a private container that holds no media or static files.'
        )
    elif hasattr(storage, "bucket_name"):
        advice = gettext(
            'Set "bucket_name" to a private bucket that holds no media or static files.'
        )
    else:
        advice = gettext("Choose a directory outside the media and static file directories.")
    if _public_acl_option(storage, ""):
        advice += " " + gettext(
            'In the storage\'s OPTIONS, set "default_acl" to None and "object_parameters" to a '
            "value that contains no ACL or grant, such as {}. Make sure that the storage class "
            "does not add an ACL or grant either."
        )
    return advice


def _public_storages() -> Iterator[tuple[str, Storage]]:
    """Yield the media and static file storages, and any other storage that has a `base_url`."""
    configs: dict[str, Any] = settings.STORAGES
    for alias, config in configs.items():
        with suppress(Exception):  # A storage that cannot be instantiated serves no files.
            options = config.get("OPTIONS") or {}
            if alias in PUBLIC_STORAGES or options.get("base_url"):
                storage_class = import_string(config["BACKEND"])
                if hasattr(storage_class, "load_manifest"):
                    # Skip loading the manifest, which would contact the bucket and could fail.
                    overrides: dict[str, Any] = {"load_manifest": lambda _: ({}, "")}
                    storage_class = type(storage_class.__name__, (storage_class,), overrides)
                yield alias, storage_class(**options)


def _directory_exposure_reason(storage: FileSystemStorage, name: str) -> str | None:
    if not storage.base_location or storage.base_location == settings.MEDIA_ROOT:
        return gettext("Files would be written to MEDIA_ROOT, which is publicly accessible.")
    for directory in filter(None, _public_directories()):
        if Path(storage.location, name).resolve().is_relative_to(Path(directory).resolve()):
            message = gettext("Files would be written to %(path)s, which is publicly accessible.")
            return message % {"path": directory}
    return None


def _public_directories() -> Iterator[Any]:
    yield from (settings.MEDIA_ROOT, settings.STATIC_ROOT, getattr(settings, "WHITENOISE_ROOT", ""))
    for _, storage in _public_storages():
        if isinstance(storage, FileSystemStorage):
            yield storage.base_location
    for entry in settings.STATICFILES_DIRS:  # An entry is either a path or a (prefix, path) pair.
        yield entry[1] if isinstance(entry, list | tuple) else entry
    yield from (Path(app.path, "static") for app in apps.get_app_configs())


def _bucket_exposure_reason(storage: Storage, name: str) -> str | None:
    """Return a message if a public storage in the same bucket exposes the files."""
    bucket_id = _bucket_id(storage)
    for alias, public_storage in _public_storages():
        if not bucket_id or _bucket_id(public_storage) != bucket_id:
            continue
        if _bucket_path(storage, name).is_relative_to(_bucket_path(public_storage)):
            message = gettext(
                "Files would be written inside the location of %(alias)s, which is public."
            )
        elif _is_public_by_policy(public_storage):
            message = gettext(
                "The storage shares a bucket with %(alias)s, which serves files through unsigned "
                "URLs."
            )
        else:
            continue
        return message % {"alias": f"STORAGES[{alias!r}]"}
    return None


def _bucket_id(storage: Storage) -> tuple[object, ...] | None:
    """Return a key that identifies the bucket or server of a django-storages backend.

    Return None for any other kind of storage.
    """
    if container := getattr(storage, "azure_container", None):
        return container, getattr(storage, "account_name", None)
    if name := getattr(storage, "bucket_name", None):
        default_host = "googleapis.com" if _is_google_storage(storage) else "amazonaws.com"
        url = urlsplit(getattr(storage, "endpoint_url", None) or f"//{default_host}")
        # A bucket can be reached through several host names, so compare only the provider's domain.
        domain = (url.hostname or "").replace("localhost", "127.0.0.1").split(".")[-2:]
        port = url.netloc.partition(":")[2].removesuffix("443")
        return name, domain, port
    for storage_class in type(storage).__mro__:
        module = storage_class.__module__
        if module.startswith("storages.backends."):
            return module, getattr(storage, "host", None), getattr(storage, "provider", None)
    return None


def _is_google_storage(storage: Storage) -> bool:
    return hasattr(storage, "blob_chunk_size")


def _bucket_path(storage: Storage, name: str = "") -> PurePosixPath:
    """Return the normalized absolute path of a file within the storage's bucket or server."""
    root = getattr(storage, "root_path", None) or getattr(storage, "location", None) or ""
    path = f"{root}/{name}".replace("\\", "/").lstrip("/")
    return PurePosixPath(posixpath.normpath(f"/{path}"))


def _public_acl_option(storage: Storage, name: str) -> str | None:
    """Return the name of the option that makes new files publicly readable, or None."""
    parameters = getattr(storage, "object_parameters", None) or {}
    # A subclass may override get_object_parameters() and fail on a file name it does not expect.
    with suppress(Exception):
        key = str(_bucket_path(storage, name))[1:]
        parameters = storage.get_object_parameters(key)  # type: ignore[attr-defined]
    grants = [
        ("object_parameters", value)
        for parameter, value in parameters.items()
        if parameter in ("ACL", "acl") or parameter.startswith("Grant")
    ]
    # An ACL in the object parameters overrides default_acl, but only if the parameter is spelled
    # the way the backend expects.
    acl_parameter = "acl" if _is_google_storage(storage) else "ACL"
    if acl_parameter not in parameters:
        grants.append(("default_acl", getattr(storage, "default_acl", None)))
    for option, value in grants:
        if _is_public_acl(value):
            return option
    return None


def _is_public_acl(acl: object) -> bool:
    return any(word in str(acl).lower() for word in _PUBLIC_ACL_WORDS)


def _is_public_by_policy(storage: Storage) -> bool:
    """Return whether a storage serves its files without a public ACL or signed URLs.

    Such a storage must rely on a bucket policy or a CDN, which usually exposes the whole bucket.
    """
    if hasattr(storage, "azure_container"):
        return not getattr(storage, "expiration_secs", None)
    is_signed = getattr(storage, "querystring_auth", True) and (
        not getattr(storage, "custom_domain", None) or getattr(storage, "cloudfront_signer", None)
    )
    return not is_signed and not _public_acl_option(storage, "")


def open_private_location(where: str | Path) -> Location:
    """Open an archive location for writing. Raise `LocationError` if it is publicly accessible."""
    if not is_alias(where) and not Path(where).is_absolute():
        raise LocationError(f"{where} is neither an alias in STORAGES nor an absolute path.")
    reason: str | None
    if where in PUBLIC_STORAGES:
        reason = "The files in this storage are publicly accessible."
    else:
        reason = exposure_reason(
            get_storage(str(where)) if is_alias(where) else FileSystemStorage(where)
        )
    if reason:
        raise LocationError(
            f"The archive contains passwords and sessions, so it cannot be stored in {where}. "
            f"{reason}"
        )
    return open_location(where)
