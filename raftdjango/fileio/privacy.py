"""Tells whether visitors of the site can see a storage or a folder, which copies of data avoid.

It reads settings and calls no storage, so it cannot see a bucket's policy or a web server's rules.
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

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.files.storage import Storage

PUBLIC_STORAGES = ("default", "staticfiles")
"""The aliases of the storages whose files a site shows to its visitors."""
_EVERYONE = ("public", "authenticated", "allusers")
"""Parts of the ACLs and grants for strangers. Any customer of the cloud is "authenticated"."""


def why_public(storage: Storage, name: str = "") -> str:
    """Return why visitors may see this storage's files, or the one of this name, or else ""."""
    if getattr(storage, "_is_replicated", False):
        return gettext("keeps its files in the cluster itself")
    if isinstance(storage, FileSystemStorage):
        return _why_folder_is_public(storage, name)
    bucket = _bucket(storage)
    for alias, public in _public_storages():
        if bucket and _bucket(public) == bucket:
            named = {"alias": f"STORAGES[{alias!r}]"}
            if _path(storage, name).is_relative_to(_path(public)):
                return gettext("writes within the location of %(alias)s, which is public") % named
            if _is_opened_by_policy(public):
                return gettext("is in the bucket of %(alias)s, whose URLs are not signed") % named
    if option := _public_acl(storage, name):
        return gettext("makes its files public by its %(option)s") % {"option": option}
    return ""


def way_to_privacy(storage: Storage) -> str:
    """Return all that the operator must change in a storage that `why_public` objects to."""
    if hasattr(storage, "azure_container"):
        advice = gettext(
            'Its "azure_container" must be a private one without media or static files.'
        )
    elif hasattr(storage, "bucket_name"):
        advice = gettext('Its "bucket_name" must be a private one without media or static files.')
    else:
        advice = gettext("Choose a folder outside those of media and static files.")
    if _public_acl(storage, ""):
        advice += " " + gettext(
            'Its own OPTIONS must have "default_acl": None, and "object_parameters" without an ACL '
            "or a grant, such as {}. Its class must add none."
        )
    return advice


def _public_storages() -> Iterator[tuple[str, Storage]]:
    """Yield the storages of media and static files, and others that the project gives a URL."""
    configs: dict[str, Any] = settings.STORAGES
    for alias, config in configs.items():
        with suppress(Exception):  # A storage that cannot be made shows nothing.
            options = config.get("OPTIONS") or {}
            if alias in PUBLIC_STORAGES or options.get("base_url"):
                kind = import_string(config["BACKEND"])
                if hasattr(kind, "load_manifest"):  # It would call the bucket, which may fail.
                    kind = type(kind.__name__, (kind,), {"load_manifest": lambda _: ({}, "")})
                yield alias, kind(**options)


def _why_folder_is_public(storage: FileSystemStorage, name: str) -> str:
    if not storage.base_location or storage.base_location == settings.MEDIA_ROOT:
        return gettext("writes to MEDIA_ROOT")
    for directory in filter(None, _public_folders()):
        if Path(storage.location, name).resolve().is_relative_to(Path(directory).resolve()):
            return gettext("writes to %(path)s, which visitors can see") % {"path": directory}
    return ""


def _public_folders() -> Iterator[Any]:
    yield from (settings.MEDIA_ROOT, settings.STATIC_ROOT, getattr(settings, "WHITENOISE_ROOT", ""))
    for _, storage in _public_storages():
        if isinstance(storage, FileSystemStorage):
            yield storage.base_location
    for each in settings.STATICFILES_DIRS:  # An item may be a pair of a prefix and a folder.
        yield each[1] if isinstance(each, list | tuple) else each
    yield from (Path(app.path, "static") for app in apps.get_app_configs())


def _bucket(storage: Storage) -> tuple[object, ...]:
    """Return what tells a bucket or server of django-storages from others, or else ()."""
    if container := getattr(storage, "azure_container", None):
        return container, getattr(storage, "account_name", None)
    if name := getattr(storage, "bucket_name", None):
        usual = "googleapis.com" if hasattr(storage, "blob_chunk_size") else "amazonaws.com"
        url = urlsplit(getattr(storage, "endpoint_url", None) or f"//{usual}")
        # A provider has many names for one bucket, which have the same end.
        host = (url.hostname or "").replace("localhost", "127.0.0.1").split(".")[-2:]
        return name, host, url.netloc.partition(":")[2].removesuffix("443")
    for backend in (each.__module__ for each in type(storage).__mro__):
        if backend.startswith("storages.backends."):
            return backend, getattr(storage, "host", None), getattr(storage, "provider", None)
    return ()


def _path(storage: Storage, name: str = "") -> PurePosixPath:
    """Return where a file of the storage is in its bucket or on its server."""
    root = getattr(storage, "root_path", None) or getattr(storage, "location", None) or ""
    path = f"{root}/{name}".replace("\\", "/").lstrip("/")
    return PurePosixPath(posixpath.normpath(f"/{path}"))


def _public_acl(storage: Storage, name: str) -> str:
    """Return the option by which strangers may read a new file, or an empty string."""
    parameters = getattr(storage, "object_parameters", None) or {}
    with suppress(Exception):  # A project's class may override this, and expect its own names.
        parameters = storage.get_object_parameters(str(_path(storage, name))[1:])  # type: ignore[attr-defined]
    grants = [
        ("object_parameters", value)
        for key, value in parameters.items()
        if key in ("ACL", "acl") or key.startswith("Grant")
    ]
    # Each backend knows its own spelling, which then takes the place of the default.
    if ("acl" if hasattr(storage, "blob_chunk_size") else "ACL") not in parameters:
        grants.append(("default_acl", getattr(storage, "default_acl", None)))
    for option, value in grants:
        if any(word in str(value).lower() for word in _EVERYONE):
            return option
    return ""


def _is_opened_by_policy(storage: Storage) -> bool:
    """Return whether visitors get this storage's files without an ACL or a signature.

    Then a policy or a CDN serves them, which as a rule covers the whole bucket.
    """
    if hasattr(storage, "azure_container"):
        return not getattr(storage, "expiration_secs", None)
    is_signed = getattr(storage, "querystring_auth", True) and (
        not getattr(storage, "custom_domain", None) or getattr(storage, "cloudfront_signer", None)
    )
    return not is_signed and not _public_acl(storage, "")
