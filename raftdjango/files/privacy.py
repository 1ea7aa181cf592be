"""Tells whether visitors of the site can see a storage or a folder, which copies of data avoid."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from django.conf import settings
from django.core.files.storage import FileSystemStorage, storages
from django.utils.translation import gettext

if TYPE_CHECKING:
    from django.core.files.storage import Storage

PUBLIC_STORAGES = ("default", "staticfiles")
"""The aliases of the storages whose files a site shows to its visitors."""


def why_public(storage: Storage) -> str:
    """Return why visitors of the site may see the files of this storage, or an empty string."""
    if getattr(storage, "_is_replicated", False):
        return gettext("keeps its files in the cluster itself")
    public = []
    for alias in PUBLIC_STORAGES:
        with suppress(Exception):  # A storage that does not work shows nothing.
            public.append(storages[alias])
    if isinstance(storage, FileSystemStorage):
        if not storage.base_location or storage.base_location == settings.MEDIA_ROOT:
            return gettext("writes to MEDIA_ROOT")
        folders = [each.base_location for each in public if isinstance(each, FileSystemStorage)]
        # An item of STATICFILES_DIRS may be a pair of a prefix and a folder.
        static = settings.STATICFILES_DIRS
        folders += [each[1] if isinstance(each, list | tuple) else each for each in static]
        for folder in filter(None, [settings.MEDIA_ROOT, settings.STATIC_ROOT, *folders]):
            if Path(storage.location).resolve().is_relative_to(Path(folder).resolve()):
                return gettext("writes to %(path)s, which visitors can see") % {"path": folder}
    elif (bucket := _bucket(storage)) and bucket in map(_bucket, public):
        return gettext("has the same bucket and location as the files that visitors can see")
    if "public" in str(getattr(storage, "default_acl", "")).lower():
        return gettext("makes its files public by its default_acl")
    return ""


def _bucket(storage: Storage) -> list[str]:
    """Return the place of one of django-storages' storages, or an empty list for others."""
    names = ("bucket_name", "azure_container", "endpoint_url", "account_name", "location")
    place = [str(getattr(storage, name, None) or "").strip("/") for name in names]
    return place if any(place[:2]) else []
