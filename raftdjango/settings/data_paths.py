"""Move the paths of data files out of the checkout, which every deploy replaces.

A moved path keeps only its last component. The result must not depend on where the checkout is,
because the developer's computer and every release on the servers have different locations.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import ENGINE
from raftdjango.hosting.deploy.remote.layout import HUEY_DEFAULT_PATH, find_huey_path
from raftdjango.settings.aliases import Aliases, record_address
from raftdjango.settings.namespace import editable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.settings.namespace import Namespace

SQLITE_ENGINES = ("django.db.backends.sqlite3", ENGINE)
FILE_STORAGE = "django.core.files.storage.FileSystemStorage"
FILE_CACHE = "django.core.cache.backends.filebased.FileBasedCache"
FORMER_HUEY_PATH = "FORMER_HUEY_PATH"
"""The setting in which a container finds the path that the project has chosen for huey's queue."""


def is_file_name(value: object) -> bool:
    """Return whether a value is a path, rather than a SQLite URI or an in-memory database."""
    if not isinstance(value, str | os.PathLike):
        return False
    return str(value) != "" and not str(value).startswith((":memory:", "file:"))


def _checkout_directories(settings: Namespace) -> list[Path]:
    """Return the directories that belong to the code. Servers have no `.git` to look for."""
    directories = []
    if "BASE_DIR" in settings:
        directories.append(Path(str(settings["BASE_DIR"])).resolve())
    if "__file__" in settings:
        parents = Path(settings["__file__"]).resolve().parents
        for marker in ("manage.py", "pyproject.toml"):
            directories += [parent for parent in parents if (parent / marker).exists()][:1]
    return [directory for directory in directories if directory != directory.parent]


def is_in_checkout(settings: Namespace, path: Path) -> bool:
    """Return whether a path is relative, or leads into the project's directory."""
    return not path.root or any(map(path.resolve().is_relative_to, _checkout_directories(settings)))


def move_data(settings: Namespace, destination: Path) -> None:
    """Replace each data path that is in the checkout with a path in `destination`."""
    # Without `MEDIA_ROOT`, Django saves uploads in the working directory.
    settings["MEDIA_ROOT"] = settings.get("MEDIA_ROOT") or str(destination / "media")
    unmoved_databases = settings["DATABASES"]
    _move_paths(settings, destination)
    for alias, database in unmoved_databases.items():
        if database.get("ENGINE") == ENGINE:
            record_address(settings, alias, database)


def _move_paths(settings: Namespace, destination: Path) -> None:
    original_paths: dict[Path, Path] = {}
    for config, key in _path_settings(settings):
        if not is_file_name(config.get(key)):
            continue
        original = path = Path(config[key])
        if not path.is_relative_to(destination) and is_in_checkout(settings, path):
            path = destination / _new_name(settings, path, key)
            config[key] = str(path) if isinstance(config[key], str) else path
        if original_paths.setdefault(path, original).resolve() != original.resolve():
            raise ImproperlyConfigured(
                f"Both {original_paths[path]} and {original} would be stored at {path} in "
                f"production. Give one of them another path in {destination} before you call "
                "configure_production()."
            )


def move_huey_queue(settings: Namespace, destination: Path, *, container: bool) -> None:
    """Put huey's queue in `destination`, if it is a file or a directory in the checkout."""
    if not isinstance(settings.get("HUEY"), dict):
        return
    huey = editable(settings, "HUEY")
    queue = find_huey_path(huey)
    if queue is None:
        return
    options, key = queue
    path = options.get(key, HUEY_DEFAULT_PATH)
    if not is_file_name(path) or not is_in_checkout(settings, Path(path)):
        return
    if container:  # A deploy asks the running release instead.
        settings.setdefault(FORMER_HUEY_PATH, str(path))
    options[key] = str(destination / _new_name(settings, Path(path), key))
    if not os.access(destination, os.W_OK):
        # The developer's computer loads these settings too. huey opens its file when it is
        # imported, except in this mode, in which no task is lost and a consumer refuses to start.
        huey["immediate"] = True


def _new_name(settings: Namespace, path: Path, key: str) -> str:
    # The name of the checkout's own directory may differ between releases.
    if path.name in {"", ".."} or path.resolve() in _checkout_directories(settings):
        return key.lower()
    return path.name


def _path_settings(settings: Namespace) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield the dictionary and the key of each setting that may name a writable path."""
    for name in ("MEDIA_ROOT", "EMAIL_FILE_PATH", "FILE_UPLOAD_TEMP_DIR", "SESSION_FILE_PATH"):
        yield settings, name
    yield editable(settings, "RAFTDJANGO"), "DATA_DIR"
    # An alias that follows another database keeps its address, by which it is recognized later.
    followers = Aliases.of(settings).followed
    for alias, database in editable(settings, "DATABASES").items():
        if database.get("ENGINE") in SQLITE_ENGINES and alias not in followers:
            yield database, "NAME"
    for cache in editable(settings, "CACHES").values():
        if cache.get("BACKEND") == FILE_CACHE:
            yield cache, "LOCATION"
    for alias, storage in editable(settings, "STORAGES").items():
        if alias != "staticfiles" and storage.get("BACKEND") == FILE_STORAGE:
            yield storage.get("OPTIONS", {}), "location"
    yield from _log_files(settings)


def _log_files(settings: Namespace) -> Iterator[tuple[dict[str, Any], str]]:
    if isinstance(settings.get("LOGGING"), dict):
        for handler in editable(settings, "LOGGING").get("handlers", {}).values():
            yield handler, "filename"
