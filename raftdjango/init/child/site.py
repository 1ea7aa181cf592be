"""Describes a project's apps and its database, without changing either."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import django
from asgiref.sync import iscoroutinefunction
from django.apps import apps
from django.conf import settings
from django.core.files.storage import default_storage
from django.db import connection
from django.db.migrations.loader import MigrationLoader
from django.db.models import FileField
from django.urls import URLResolver, get_resolver

from raftdjango.backends.node_client.local_database import adoption_instructions
from raftdjango.init.child.loading import load
from raftdjango.init.errors import InitError
from raftdjango.init.info import SiteInfo

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.used_files import Use

THUMBNAIL_DIRECTORIES = {
    "imagekit": ("IMAGEKIT_CACHEFILE_DIR", "CACHE/images"),
    "sorl.thumbnail": ("THUMBNAIL_PREFIX", "cache/"),
}
"""Maps an app to the setting for the directory of its thumbnails, and to that setting's default."""


def describe(*, database: Path | None) -> SiteInfo:
    """Describe the site. `database` is its SQLite file, or None if it uses a database server."""
    django.setup()
    # Connecting to a missing SQLite file would create the file.
    exists = database is None or database.exists()
    loader = MigrationLoader(connection if exists else None)
    tables = connection.introspection.table_names() if exists else []
    file_fields = _file_fields()
    return SiteInfo(
        has_tables=bool(tables),
        needs_adopting=bool(database and adoption_instructions(database)),
        pending_migrations=tuple(sorted(loader.graph.nodes.keys() - loader.applied_migrations)),
        has_file_fields=bool(file_fields),
        upload_prefixes=_top_directories(_upload_directories(file_fields)),
        thumbnail_prefixes=_top_directories(_thumbnail_directories()),
        uses_celery=_uses_celery(),
        sends_celery_events=bool(getattr(settings, "CELERY_WORKER_SEND_TASK_EVENTS", False)),
        uses_spatialite=bool(database) and _uses_spatialite(tables),
    )


def _file_fields() -> list[FileField]:
    fields = (field for model in apps.get_models() for field in model._meta.fields)
    return [field for field in fields if isinstance(field, FileField)]


def _top_directories(paths: list[str]) -> frozenset[str]:
    names = {path.partition("/")[0] for path in paths}
    return frozenset(f"{name}/" for name in names if name and "%" not in name)


def _upload_directories(fields: list[FileField]) -> list[str]:
    return [
        str(field.upload_to)
        for field in fields
        if field.storage is default_storage and not callable(field.upload_to)
    ]


def _thumbnail_directories() -> list[str]:
    return [
        str(getattr(settings, setting, default))
        for app, (setting, default) in THUMBNAIL_DIRECTORIES.items()
        if apps.is_installed(app)
    ]


def _uses_spatialite(tables: list[str]) -> bool:
    if not connection.features.gis_enabled:
        return False
    fields = (field for model in apps.get_models() for field in model._meta.fields)
    return "geometry_columns" in tables or any(hasattr(field, "geom_type") for field in fields)


def _uses_celery() -> bool:
    if any(name.startswith("CELERY_") for name in dir(settings)):
        return True
    # Libraries may import Celery just because it is installed, so look for an application.
    return bool(getattr(sys.modules.get("celery._state"), "_apps", None))


def list_used_files(*, root: Path) -> list[Use]:
    """Return the files below `root` that the site needs, whether or not they have been built."""
    django.setup()
    from raftdjango.hosting.deploy.used_files import UsedFiles

    files = UsedFiles(root)
    uses = [use for use in files if use.is_required or use.path.suffix == ".mo"]
    return [_resolve(use) for use in uses if files.owns(use.path)]


def list_named_output() -> list[Use]:
    """Return the built files that the settings name, without starting production's apps."""
    loaded = load(os.environ["DJANGO_SETTINGS_MODULE"], use_placeholders=True)
    from raftdjango.hosting.deploy.used_files import named_build_output

    return list(map(_resolve, named_build_output(vars(loaded.module))))


def _resolve(use: Use) -> Use:
    return use._replace(path=use.path.resolve(), source=use.source and use.source.resolve())


def find_views_to_exempt() -> list[str]:
    """Return the names of the async views, which Django rejects under `ATOMIC_REQUESTS`."""
    django.setup()
    names = set()
    patterns = list(get_resolver().url_patterns) if getattr(settings, "ROOT_URLCONF", None) else []
    while patterns:
        pattern = patterns.pop()
        if isinstance(pattern, URLResolver):
            patterns += pattern.url_patterns
            continue
        is_exempt = "default" in getattr(pattern.callback, "_non_atomic_requests", ())
        if iscoroutinefunction(pattern.callback) and not is_exempt:
            names.add(pattern.lookup_str)
    return sorted(names)


def inspect_conversion() -> tuple[list[str], bool]:
    """Return the report about a move to SQLite, and whether the move would change any values."""
    django.setup()
    from raftdjango.ops.conversion import inspect_source

    report = inspect_source("default")
    if report.errors:
        raise InitError("\n".join(report.error_lines()))
    return list(report.lines()), report.changes_data
