"""Describes a settings module without loading any apps or connecting to any database."""

from __future__ import annotations

import hashlib
import os
import re
import sys
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import global_settings

from raftdjango.init.child.loading import STARTUP_MODULES, load
from raftdjango.init.errors import InitError
from raftdjango.init.info import ExtendedEngine, SettingsInfo, Store
from raftdjango.settings.aliases import SQLITE, VENDOR_PATTERNS, Aliases
from raftdjango.settings.data_paths import SQLITE_ENGINES
from raftdjango.settings.deploy import parse_deploy
from raftdjango.settings.namespace import has_app
from raftdjango.settings.queue_workers import missing_workers

if TYPE_CHECKING:
    from collections.abc import Mapping

Values = dict[str, Any]

DATABASE_VARIABLE = re.compile(r"DATABASE|POSTGRES|MYSQL|(^|_)DB(_|$)")
FILE_SYSTEM_STORAGES = (
    "django.core.files.storage.FileSystemStorage",
    "django.core.files.storage.filesystem.FileSystemStorage",
)

KNOWN_PACKAGES = ("django.db.", "raftdjango.")
STANDARD_OPTIONS = {
    *("autocommit", "cached_statements", "check_same_thread", "database", "detect_types"),
    *("factory", "isolation_level", "timeout", "uri"),
    *("init_command", "transaction_mode", "raft"),
}
"""The arguments of `sqlite3.connect()`, and the keys that Django and raftdjango add to them."""


def describe(*, use_placeholders: bool) -> SettingsInfo:
    """Load the settings module of this process, and return its values."""
    name = os.environ.get("DJANGO_SETTINGS_MODULE")
    if not name:
        raise InitError("No settings module is selected.")
    module, variables, missing_variables = load(name, use_placeholders=use_placeholders)
    values = vars(global_settings) | vars(module)
    if not values["DATABASES"].get("default", {}).get("ENGINE"):
        raise InitError(f'{name} does not define DATABASES["default"] at the module level.')
    loaded_files = _loaded_files()  # Inspecting the engines imports further files.
    aliases = Aliases.of(values)
    databases = _databases(values, aliases)
    default = values["DATABASES"]["default"]
    raft = values.get("RAFTDJANGO", {})
    base_dir = values.get("BASE_DIR")
    return SettingsInfo(
        module=name,
        path=Path(values["__file__"]).resolve(),
        loaded_files=loaded_files,
        missing_variables=tuple(missing_variables),
        database_variables=tuple(sorted(filter(DATABASE_VARIABLE.search, set(variables)))),
        database=databases["default"],
        extended_engine=describe_extension(default) if databases["default"].path else None,
        uploads=_uploads(values),
        sessions=_sessions(values),
        broker=_broker(values),
        features=_features(values),
        public_uploads=tuple(_storage_options(values).get("public_prefixes", ())),
        databases=databases,
        followed=aliases.followed,
        doubts={doubt.alias: f"{doubt.message} {doubt.hint}" for doubt in aliases.doubts()},
        missing_aliases=tuple(_required_aliases(values) - databases.keys()),
        apps=tuple(values["INSTALLED_APPS"]),
        base_dir=base_dir.resolve() if isinstance(base_dir, Path) else None,
        media_root=Path(values["MEDIA_ROOT"]).resolve() if values["MEDIA_ROOT"] else None,
        data_dir=Path(raft["DATA_DIR"]).resolve() if "DATA_DIR" in raft else None,
        includes=tuple(parse_deploy(raft).include),
        has_nodes=bool(raft.get("NODES")),
        is_container=parse_deploy(raft).container,
        name=parse_deploy(raft).name,
        port=parse_deploy(raft).port,
        sets_atomic_requests="ATOMIC_REQUESTS" in default,
        uses_asgi=bool(values.get("ASGI_APPLICATION")),
        compression=_compression(values),
        missing_workers={worker.name: worker.command for worker in missing_workers(values)},
    )


def _compression(values: Values) -> str | None:
    if "compressor" not in values["INSTALLED_APPS"] or not values.get("COMPRESS_ENABLED", True):
        return None
    if values.get("COMPRESS_OFFLINE"):
        return "offline"
    storage = values["STORAGES"].get(values.get("COMPRESS_STORAGE_ALIAS", "compressor"), {})
    backend = storage.get("BACKEND", values.get("COMPRESS_STORAGE"))
    return "local" if backend is None or backend.startswith("compressor.") else None


def _loaded_files() -> frozenset[Path]:
    modules = [module for name, module in [*sys.modules.items()] if name not in STARTUP_MODULES]
    files = [getattr(module, "__dict__", {}).get("__file__") for module in modules]
    return frozenset(Path(file).resolve() for file in files if isinstance(file, str))


def _digest(*address: object) -> str:
    return hashlib.sha256(repr(address).encode()).hexdigest()


def _backend(values: Values, setting: str) -> str:
    return str(values.get(setting, {}).get("default", {}).get("BACKEND", ""))


def _storage_options(values: Values) -> Values:
    return dict(values["STORAGES"].get("default", {}).get("OPTIONS", {}))


def _databases(values: Values, aliases: Aliases) -> dict[str, Store]:
    entries = values["DATABASES"].items()
    return {alias: _database(entry) for alias, entry in entries if alias not in aliases.followed}


def _database(entry: Values) -> Store:
    engine = entry.get("ENGINE", "")
    name = str(entry.get("NAME", ""))
    if not is_sqlite(engine):
        return Store(engine, digest=_digest(entry.get("HOST"), entry.get("PORT"), name))
    if name in {"", ":memory:"} or name.startswith("file:") or "://" in name:
        return Store(engine, digest=_digest(name), is_sqlite=True)
    return Store(engine, Path(name).resolve(), is_sqlite=True)


def _uploads(values: Values) -> Store | None:
    backend = _backend(values, "STORAGES")
    if not backend or backend.endswith(".InMemoryStorage"):
        return None
    if backend not in FILE_SYSTEM_STORAGES:
        return Store(backend)
    # As in Django, an empty MEDIA_ROOT means the working directory.
    location = _storage_options(values).get("location") or values["MEDIA_ROOT"]
    return Store(FILE_SYSTEM_STORAGES[0], Path(location).resolve())


def _sessions(values: Values) -> Store | None:
    backend = _backend(values, "CACHES")
    if (
        not values["SESSION_ENGINE"].endswith(".cache")
        or values["SESSION_CACHE_ALIAS"] != "default"
        or backend.endswith((".LocMemCache", ".DummyCache"))
    ):
        return None
    return Store(backend, digest=_digest(values["CACHES"]["default"].get("LOCATION")))


def _broker(values: Values) -> Store | None:
    url = str(values.get("CELERY_BROKER_URL") or values.get("BROKER_URL") or "")
    if not url or url.startswith("memory:"):
        return None
    return Store(url.partition(":")[0], digest=_digest(url))


def _features(values: Values) -> frozenset[str]:
    backends = {
        "cache": _backend(values, "CACHES"),
        "uploads": _backend(values, "STORAGES"),
        "celery": str(values.get("CELERY_BROKER_URL")),
        "channels": _backend(values, "CHANNEL_LAYERS"),
    }
    features = {name for name, backend in backends.items() if backend.startswith("raftdjango")}
    if not has_app(values, "raftdjango.celery"):
        # Applications such as pretix take the broker's URL from their own configuration.
        features.discard("celery")
    if values["DATABASES"]["default"].get("ATOMIC_REQUESTS"):
        features.add("atomic_requests")
    return frozenset(features)


def _required_aliases(values: Values) -> set[str]:
    features = _features(values)
    aliases = set()
    if "cache" in features:
        aliases.add(values["CACHES"]["default"].get("LOCATION") or "default")
    if "uploads" in features:
        aliases.add(_storage_options(values).get("database", "files"))
    return aliases


def is_sqlite(engine: str) -> bool:
    """Return whether an engine is Django's SQLite backend or is derived from it."""
    if wrapper := _load_wrapper(engine):
        return getattr(wrapper, "vendor", None) == SQLITE
    return bool(re.search(VENDOR_PATTERNS[SQLITE], engine))


def describe_extension(database: Mapping[str, Any]) -> ExtendedEngine | None:
    """Return what the engine of a SQLite database adds to Django's, or None for a plain engine."""
    engine = database["ENGINE"]
    if engine in SQLITE_ENGINES:
        return None
    attributes = {
        name
        for base in getattr(_load_wrapper(engine), "__mro__", ())
        if not base.__module__.startswith(KNOWN_PACKAGES)
        for name in vars(base)
        if not name.startswith("__")
    }
    options = (database.get("OPTIONS") or {}).keys() - STANDARD_OPTIONS
    return ExtendedEngine(tuple(sorted(attributes)), tuple(sorted(options)))


def _load_wrapper(engine: str) -> type | None:
    """Return the class of another package's engine, if it can be imported without the apps."""
    if not engine or engine.startswith(KNOWN_PACKAGES):
        return None
    try:
        wrapper: type = import_module(f"{engine}.base").DatabaseWrapper
    except Exception:  # For example, a driver for production may not be installed here.
        return None
    return wrapper
