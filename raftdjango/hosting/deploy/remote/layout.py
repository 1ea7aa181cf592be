"""Find out where a project's settings store data.

This module runs in the Python of a release (see `project_script.py`). That release may have any
version of raftdjango, so the module requires only Django. It does not set Django up, because that
would open log files whose directories may not exist yet.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any, TypedDict

REPLICATED_ENGINE = "raftdjango.backends.sqlite3"
REPLICATED_PREFIX = "replicated:"
DATA_DIR = "RAFTDJANGO['DATA_DIR']"
HUEY = "HUEY"
HUEY_DEFAULT_PATH = "huey.db"
HUEY_PATH_KEYS = {"SqliteHuey": "filename", "CySqliteHuey": "filename", "FileHuey": "path"}


class Layout(TypedDict):
    """Where a release stores data. A location is an absolute path, or a label with a prefix."""

    nodes: list[str]
    """The URLs in `NODES`."""
    groups: dict[str, str]
    """The Raft group of each replicated database, by alias."""
    databases: dict[str, str]
    """The location of each database, by alias."""
    storages: dict[str, str]
    """The location of each storage, by alias."""
    others: dict[str, str]
    """The remaining locations, by the name of their setting."""
    log_files: list[str]


def describe() -> Layout:
    """Return the layout that Django's settings define."""
    from django.conf import settings

    raft_settings = getattr(settings, "RAFTDJANGO", None) or {}
    layout: Layout = {
        "nodes": [url.rstrip("/") for url in raft_settings.get("NODES", {}).values()],
        "groups": _groups(settings),
        "databases": {
            alias: _database_location(database) for alias, database in _databases(settings).items()
        },
        "storages": {
            alias: _storage_location(definition, settings)
            for alias, definition in settings.STORAGES.items()
            if alias != "staticfiles"
        },
        "others": {"MEDIA_ROOT": _absolute(settings.MEDIA_ROOT)},
        "log_files": _log_files(settings),
    }
    _add_raft_locations(layout, raft_settings)
    if queue := find_huey_path(getattr(settings, HUEY, None)):
        options, key = queue
        layout["others"][HUEY] = _absolute(options.get(key, HUEY_DEFAULT_PATH))
    return layout


def find_huey_path(huey: object) -> tuple[dict[str, Any], str] | None:
    """Return the dictionary and the key for the path of huey's queue, if that queue is local."""
    if not isinstance(huey, dict):
        return None
    key = HUEY_PATH_KEYS.get(str(huey.get("huey_class")).rpartition(".")[2])
    if key is None:
        return None
    return huey["connection"] if key in huey.get("connection", ()) else huey, key


def _absolute(path: str | Path | None) -> str:
    """Return an absolute path, or an empty string if the setting is unused."""
    # Without `MEDIA_ROOT`, the location of the default storage is the working directory.
    absolute_path = Path(path or "").absolute()
    return "" if absolute_path == Path.cwd() else str(absolute_path)


def _databases(settings: Any) -> dict[str, Any]:
    """Return `DATABASES` without the read-only aliases, which have no data of their own."""
    try:
        module = import_module("raftdjango.settings.aliases")
    except ImportError:  # Releases before 0.8 have no read-only aliases.
        return dict(settings.DATABASES)
    followed = module.Aliases.of_settings(settings).followed
    return {alias: entry for alias, entry in settings.DATABASES.items() if alias not in followed}


def _groups(settings: Any) -> dict[str, str]:
    groups = {}
    for alias, database in _databases(settings).items():
        if database.get("ENGINE") == REPLICATED_ENGINE:
            options = database.get("OPTIONS") or {}
            groups[alias] = str((options.get("raft") or {}).get("group", alias))
    return groups


def _database_location(database: dict[str, Any]) -> str:
    name = str(database.get("NAME") or "")
    if not database.get("ENGINE", "").endswith(("sqlite3", "spatialite")):
        return f"server:{name}" if name else ""
    if name.startswith("file:"):
        name = name.removeprefix("file:").partition("?")[0]
    return "" if name == ":memory:" else _absolute(name)


def _storage_location(definition: dict[str, Any], settings: Any) -> str:
    from django.core.files.storage import FileSystemStorage, InMemoryStorage
    from django.utils.module_loading import import_string

    options = definition.get("OPTIONS", {})
    try:
        storage = import_string(definition["BACKEND"])(**options)
    except Exception:
        # A project's own backend may import models. Its files could be anywhere, so replacing
        # the backend must count as a change of location.
        return f"custom:{definition.get('BACKEND')}:{options.get('location', '')}".rstrip(":/")
    if isinstance(storage, InMemoryStorage):
        return ""
    if isinstance(storage, FileSystemStorage):
        return _absolute(str(storage.location))
    if getattr(storage, "_is_replicated", False):
        database = options.get("database", "files")
        group = _groups(settings).get(database, database)
        return f"{REPLICATED_PREFIX}{group}/{options.get('bucket', 'default')}"
    # These are the attributes of the backends in django-storages.
    names = ("bucket_name", "azure_container", "root_path", "location")
    parts = [str(getattr(storage, name, None) or "").strip("/") for name in names]
    return f"remote:{'/'.join(filter(None, parts))}"


def _add_raft_locations(layout: Layout, raft_settings: dict[str, Any]) -> None:
    if layout["groups"]:
        first_database = Path(layout["databases"][next(iter(layout["groups"]))])
        data_dir = raft_settings.get("DATA_DIR", first_database.parent / "raft")
        layout["others"][DATA_DIR] = _absolute(data_dir)
    for key in ("ARCHIVE", "BACKUPS"):
        if value := raft_settings.get(key):
            location = layout["storages"].get(value, _absolute(value))
            layout["others"][f"RAFTDJANGO[{key!r}]"] = location


def _log_files(settings: Any) -> list[str]:
    handlers = (settings.LOGGING or {}).get("handlers", {}).values()
    paths = [_absolute(handler.get("filename")) for handler in handlers]
    return [path for path in paths if path and not path.startswith("/dev/")]
