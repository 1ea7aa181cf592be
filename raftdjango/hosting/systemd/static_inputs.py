"""Compute a digest of everything that determines the output of `collectstatic`.

If the digest is the same as in the previous release, a deploy copies that release's files instead
of starting Django again. There is a digest only if the command, the storage and the finders are
the stock ones, because other code could depend on anything.
"""

from __future__ import annotations

import hashlib
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import global_settings, settings
from django.contrib.staticfiles import finders
from django.core.management import get_commands
from django.utils.module_loading import import_string

if TYPE_CHECKING:
    from collections.abc import Iterator

STORAGE_MODULES = ("django.contrib.staticfiles.storage.", "whitenoise.storage.")
SETTING_PREFIXES = ("DEBUG", "FILE_UPLOAD_", "FORCE_SCRIPT_NAME", "STATIC_URL", "WHITENOISE_")


def compute_digest() -> str | None:
    """Return the digest, which omits the packages' versions, or None if it cannot be known."""
    with suppress(Exception):  # `collectstatic` then runs, and reports the error itself.
        if _is_stock():
            return hashlib.sha256(ascii(list(_inputs())).encode()).hexdigest()
    return None


def _is_stock() -> bool:
    storage = settings.STORAGES["staticfiles"]
    return (
        get_commands()["collectstatic"] == "django.contrib.staticfiles"
        and str(storage["BACKEND"]).startswith(STORAGE_MODULES)
        and not storage.get("OPTIONS")
        and set(settings.STATICFILES_FINDERS) <= set(global_settings.STATICFILES_FINDERS)
    )


def _inputs() -> Iterator[object]:
    storage_class = import_string(str(settings.STORAGES["staticfiles"]["BACKEND"]))
    yield sys.version, storage_class
    # Projects sometimes change these attributes instead of defining a subclass.
    for name in ("patterns", "support_js_module_import_aggregation", "manifest_name"):
        yield getattr(storage_class, name, None)
    for name in dir(settings):
        if name.startswith(SETTING_PREFIXES):
            yield name, getattr(settings, name)
    yield sorted(_file_digests().items())


def _file_digests() -> dict[str, str]:
    patterns = getattr(apps.get_app_config("staticfiles"), "ignore_patterns", [])
    digests: dict[str, str] = {}
    for finder in finders.get_finders():
        for path, storage in finder.list(patterns):
            name = f"{getattr(storage, 'prefix', None) or ''}/{path}".lstrip("/")
            with storage.open(path) as file:
                # As in `collectstatic`, the first file with a given name wins.
                digests.setdefault(name, hashlib.file_digest(file.file, "sha256").hexdigest())
    return digests
