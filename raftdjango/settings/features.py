"""`configure()`, which computes the settings that development, tests and production share."""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import ENGINE, REPLACES, RESERVED_FOR
from raftdjango.settings.aliases import SQLITE, address_of, record_address
from raftdjango.settings.arguments import reject, settings_helper, string_list
from raftdjango.settings.data_paths import FILE_STORAGE, SQLITE_ENGINES, is_file_name
from raftdjango.settings.namespace import (
    BEFORE_FILE_SERVERS,
    add_apps,
    add_cluster_middleware,
    add_middleware,
    editable,
    has_app,
)
from raftdjango.settings.project_threads import hold_project_threads

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.settings.namespace import Namespace

CACHE = "raftdjango.cache.ReplicatedCache"
STORAGE = "raftdjango.storage.ReplicatedStorage"
IMPORT_PREVIEWS = "raftdjango.admin.import_previews.PreviewStorage"
CHANNEL_LAYER = "raftdjango.channels.ChannelLayer"
BROKER_URL = "raftdjango://"
RESULT_BACKEND = "raftdjango.celery.results.ResultBackend"
FILLING_APPS = {
    "cachalot": ("CACHALOT_CACHE", "default"),
    "constance": ("CONSTANCE_DATABASE_CACHE_BACKEND", None),
    "waffle": ("WAFFLE_CACHE_NAME", "default"),
}
"""For each app that needs `FILL_ONLY`: the setting that names its cache, and the default alias."""
CELERY_CONNECTIONS = {
    "CELERY_BROKER_URL": BROKER_URL,
    "CELERY_BROKER_READ_URL": BROKER_URL,
    "CELERY_BROKER_WRITE_URL": BROKER_URL,
    "CELERY_RESULT_BACKEND": RESULT_BACKEND,
}
"""The settings that Celery also reads from the environment, and the prefixes of our values."""


@settings_helper
def configure(
    settings: Namespace,
    /,
    *,
    cache: bool = False,
    uploads: bool = False,
    public_uploads: Sequence[str] = (),
    celery: bool = False,
    channels: bool = False,
    keep_lock: bool | None = None,
    database: str | os.PathLike[str] | None = None,
) -> None:
    """Replicate the default database, and use the cluster for the selected features.

    Call this function at the end of a settings module, and pass `globals()` as `settings`.
    """
    hold_project_threads()  # Django imports the project's apps before it reaches raftdjango.
    _use_database(settings, database)
    add_apps(settings, "raftdjango")
    add_cluster_middleware(settings)
    # Always define these settings, so that later lines can add to them.
    settings.setdefault("DATABASE_ROUTERS", [])
    options = editable(settings, "RAFTDJANGO")
    editable(settings, "STORAGES")
    if keep_lock is not None:
        options["KEEP_LOCK"] = keep_lock
    if cache:
        _use_cache(settings)
    if uploads:
        _use_storage(settings)
    if public_uploads:
        _publish_uploads(settings, string_list("public_uploads", public_uploads))
    if celery:
        _use_celery(settings)
    if channels:
        _use_channel_layer(settings)


def _subset(config: dict[str, Any], *keys: str) -> dict[str, Any]:
    return {key: config[key] for key in keys if key in config}


def _use_database(settings: Namespace, path: object) -> None:
    databases = editable(settings, "DATABASES")
    config = databases.get("default") or {}
    previous = dict(config)
    is_sqlite = config.get("ENGINE") in SQLITE_ENGINES
    if path is not None:
        if not is_file_name(path):
            reject("database")
        if not is_sqlite:
            kept = _subset(config, "ATOMIC_REQUESTS", "AUTOCOMMIT")
            config = kept | {REPLACES: config.get("ENGINE")}
        config["NAME"] = path
    elif config.get("ENGINE") and not is_sqlite:
        raise ImproperlyConfigured(_describe_other_engine(config))
    elif not is_file_name(config.get("NAME")):
        raise ImproperlyConfigured(
            "DATABASES['default']['NAME'] is not the path of a file. Call configure() after you "
            'set it, or pass the path, as in database=BASE_DIR / "db.sqlite3".'
        )
    databases["default"] = config | {"ENGINE": ENGINE}
    record_address(settings, "default", previous)


def _describe_other_engine(config: dict[str, Any]) -> str:
    # The engine's class cannot be imported while the settings load, so only the wording is guessed.
    address = address_of(config)
    name = config.get("NAME")
    has_file = isinstance(name, os.PathLike) or str(name).endswith((".sqlite3", ".sqlite", ".db"))
    if has_file or (address and address.vendor == SQLITE):
        return (
            f"The default database uses {config['ENGINE']}, and configure() does not replace "
            "another package's backend, because that backend's additions would stop working. If it "
            "extends Django's SQLite backend and you can do without those additions, add this "
            f'line before the call: DATABASES["default"]["ENGINE"] = "{ENGINE}"'
        )
    return (
        f"The default database uses {config['ENGINE']}, and configure() does not switch a "
        "project away from its data. To import the data, remove the call and run 'python -m "
        "raftdjango init'. If the data is already imported or you don't need it, name the "
        'SQLite file to use instead, as in database=BASE_DIR / "db.sqlite3".'
    )


def _add_database(settings: Namespace, alias: str) -> None:
    databases = settings["DATABASES"]
    config = databases.setdefault(
        alias,
        {
            "ENGINE": ENGINE,
            "NAME": Path(databases["default"]["NAME"]).with_name(f"{alias}.sqlite3"),
            RESERVED_FOR: alias,
            "TEST": {"MIGRATE": False},
        },
    )
    if config.get("ENGINE") != ENGINE:
        raise ImproperlyConfigured(
            f"configure() needs the alias {alias!r} for a replicated database, but "
            f"DATABASES[{alias!r}] uses another engine. Rename or remove that entry."
        )


def _use_cache(settings: Namespace) -> None:
    caches = editable(settings, "CACHES")
    config = caches.get("default", {})
    if config.get("BACKEND") != CACHE:
        config = _subset(config, "KEY_FUNCTION", "KEY_PREFIX", "TIMEOUT", "VERSION")
        config |= {"BACKEND": CACHE, "LOCATION": "cache"}
        caches["default"] = config
    options = config.setdefault("OPTIONS", {})
    if config.get("LOCATION") == "cache":
        _add_database(settings, "cache")
    for app, (setting, default) in FILLING_APPS.items():
        if has_app(settings, app) and settings.get(setting, default) in {"default", "fill_only"}:
            caches.setdefault("fill_only", config | {"OPTIONS": options | {"FILL_ONLY": True}})
            settings[setting] = "fill_only"
    _share_import_previews(settings)
    if has_app(settings, "wagtail.contrib.redirects"):
        settings.setdefault("WAGTAIL_REDIRECTS_FILE_STORAGE", "cache")


def _share_import_previews(settings: Namespace) -> None:
    """Let an import be previewed on one machine and confirmed on another."""
    if has_app(settings, "import_export"):
        settings.setdefault("IMPORT_EXPORT_TMP_STORAGE_CLASS", IMPORT_PREVIEWS)


def _use_storage(settings: Namespace) -> None:
    storages = settings["STORAGES"]
    previous = storages.get("default", {})
    options = previous.get("OPTIONS", {})
    if previous.get("BACKEND") == FILE_STORAGE:
        options = _subset(options, "allow_overwrite", "base_url")
    elif previous.get("BACKEND") != STORAGE:
        options = {}
        if urlsplit(settings.get("MEDIA_URL") or "").netloc:
            del settings["MEDIA_URL"]  # This is the address of the replaced storage.
    storages["default"] = {"BACKEND": STORAGE, "OPTIONS": options}
    if options.get("database", "files") == "files":
        _add_database(settings, "files")
    settings["MEDIA_URL"] = settings.get("MEDIA_URL") or "/media/"
    if has_app(settings, "wagtail.documents"):
        # Wagtail would otherwise redirect to the document's URL, which is not public.
        settings.setdefault("WAGTAILDOCS_SERVE_METHOD", "serve_view")
    _share_import_previews(settings)


def _publish_uploads(settings: Namespace, prefixes: list[str]) -> None:
    storage = settings["STORAGES"].get("default", {})
    if storage.get("BACKEND") != STORAGE:
        raise ImproperlyConfigured(
            "The argument 'public_uploads' applies only to files that are stored in the cluster. "
            "Add uploads=True."
        )
    if any(prefix != "/" and not prefix.partition("/")[0] for prefix in prefixes):
        reject("public_uploads")
    storage.setdefault("OPTIONS", {})["public_prefixes"] = prefixes
    path = "raftdjango.middleware.PublicFilesMiddleware"
    add_middleware(settings, path, after=BEFORE_FILE_SERVERS)


def _require_extra(extra: str, *modules: str) -> None:
    for module in modules:
        if find_spec(module) is None:
            raise ImproperlyConfigured(
                f"configure({extra}=True) requires the package {module}. Install raftdjango with "
                f"the extra [{extra}], or remove the argument and run 'raftdjango init "
                f"--{extra}'."
            )


def _use_celery(settings: Namespace) -> None:
    _require_extra("celery", "celery", "django_celery_beat", "django_celery_results")
    for name, prefix in CELERY_CONNECTIONS.items():
        if not (os.environ.get(name) or prefix).startswith(prefix):
            raise ImproperlyConfigured(
                f"Celery would ignore configure(celery=True), because the environment variable "
                f"{name} overrides the settings. Remove the variable, or set it to {prefix}"
            )
        if not str(settings.get(name)).startswith(prefix):
            settings.pop(name, None)
    settings.setdefault("CELERY_BROKER_URL", BROKER_URL)
    settings.setdefault("CELERY_RESULT_BACKEND", RESULT_BACKEND)
    settings["CELERY_BEAT_SCHEDULER"] = "raftdjango.celery.Scheduler"
    # Celery's scheduler used to delete expired sessions, and such a site may rely on that.
    settings["RAFTDJANGO"].setdefault("CLEAR_SESSIONS", True)
    add_apps(settings, "raftdjango.celery", "django_celery_beat", "django_celery_results")
    # This registers the broker's URL scheme. Commands such as `celery inspect` load the settings
    # but not the apps.
    import_module("raftdjango.celery")


def _use_channel_layer(settings: Namespace) -> None:
    _require_extra("channels", "channels")
    layers = editable(settings, "CHANNEL_LAYERS")
    previous = layers.get("default", {})
    if previous.get("BACKEND") != CHANNEL_LAYER:
        limits = ("capacity", "channel_capacity", "expiry", "group_expiry")
        config = _subset(previous.get("CONFIG", {}), *limits)
        layers["default"] = {"BACKEND": CHANNEL_LAYER, "CONFIG": config}
