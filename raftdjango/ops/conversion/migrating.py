"""Builds the project's schema in an empty SQLite file, in a child process.

A second alias in the parent process would not do. Many data migrations ignore the alias and would
write to the source, and some apps choose their fields and migrations by the vendor of `default`
when they are imported.

The settings may be those of a live site, so the child replaces every database, cache and storage
before it imports any app, and does not let the migrations open network connections.
"""

from __future__ import annotations

import inspect
import json
import os
import subprocess
import sys
import traceback
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.core.management.commands import migrate
from django.db import connections

from raftdjango.ops.conversion.report import describe_error
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from django.db.migrations import Migration

SQLITE_ENGINE = "django.db.backends.sqlite3"
_DATABASE = "schema.sqlite3"
_TABLES = "tables.json"
_ERROR = "error.txt"


@dataclass(frozen=True)
class Schema:
    """The result of running the project's migrations on SQLite."""

    file_content: bytes
    table_names: dict[str, str]
    """The table for each model label. Django shortens long names on other databases."""


@cache  # An inspection is usually followed by a copy, and migrations can take minutes.
def build_schema(alias: str) -> Schema:
    """Run the child process. Raise `OperationAborted` if the migrations fail."""
    environment = {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": settings.SETTINGS_MODULE,
        "PYTHONPATH": os.pathsep.join(map(str, sys.path)),
    }
    with TemporaryDirectory(prefix="raftdjango-schema-") as name:
        directory = Path(name)
        child = subprocess.run(  # noqa: S603
            [sys.executable, "-c", f"from {__name__} import main; main()", alias, name],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
        )
        if (directory / _ERROR).exists():
            raise OperationAborted((directory / _ERROR).read_text("utf-8"))
        if child.returncode:
            raise OperationAborted(
                "The project failed to create its tables on SQLite (exit status "
                f"{child.returncode}). Fix the following error, and try again.\n"
                + child.stderr.decode(errors="replace").rstrip()
            )
        return Schema(
            file_content=(directory / _DATABASE).read_bytes(),
            table_names=json.loads((directory / _TABLES).read_bytes()),
        )


def cache_tables() -> list[str]:
    """Return the tables of Django's database caches, which no migration creates."""
    return [
        str(options["LOCATION"])
        for options in settings.CACHES.values()
        if options["BACKEND"] == "django.core.cache.backends.db.DatabaseCache"
    ]


def main() -> None:
    """Run the migrations, and leave the results in the directory given on the command line."""
    alias = sys.argv[1]
    directory = Path(sys.argv[2])
    caches = cache_tables()
    _replace_databases(alias, directory / _DATABASE)
    _replace_services(directory)
    django.setup()
    sys.addaudithook(_deny_connections)
    command = _Migrate()
    try:
        call_command(command, database=alias, run_syncdb=True, interactive=False)
    except Exception as error:
        if command.running is not None:
            unsynced.write(directory / _ERROR, _describe_failure(command.running, error).encode())
        raise
    call_command("createcachetable", *caches, database=alias)
    connections.close_all()
    models = apps.get_models(include_auto_created=True)
    names = {model._meta.label: model._meta.db_table.strip('"') for model in models}
    unsynced.write(directory / _TABLES, json.dumps(names).encode())


def _replace_databases(alias: str, path: Path) -> None:
    options = {"init_command": "PRAGMA synchronous = OFF"}
    # Change the dictionary in place, in case the settings module has already used `connections`.
    for name in settings.DATABASES:
        settings.DATABASES[name] = {"ENGINE": SQLITE_ENGINE, "NAME": str(path), "OPTIONS": options}
    connections.configure_settings(settings.DATABASES)
    # With one connection for all aliases, a query joins the migration's transaction regardless of
    # where a router sends it.
    connection = connections.create_connection(alias)
    for name in settings.DATABASES:
        connections[name] = connection


def _replace_services(directory: Path) -> None:
    backends = {
        "CACHES": "django.core.cache.backends.locmem.LocMemCache",
        "STORAGES": "django.core.files.storage.FileSystemStorage",
        "CHANNEL_LAYERS": "channels.layers.InMemoryChannelLayer",
        "MAILERS": "django.core.mail.backends.dummy.EmailBackend",
        "WAGTAILSEARCH_BACKENDS": "wagtail.search.backends.database",
    }
    for setting, backend in backends.items():
        services = getattr(settings, setting, {})
        services.update({name: {"BACKEND": backend} for name in services})
    replacements = {
        "MEDIA_ROOT": str(directory / "media"),
        "STATIC_ROOT": str(directory / "static"),
        "LOGGING_CONFIG": None,
    }
    if not hasattr(settings, "MAILERS"):
        replacements["EMAIL_BACKEND"] = backends["MAILERS"]
    for setting, value in replacements.items():
        setattr(settings, setting, value)
    # Celery prefers these variables to its settings.
    os.environ.update(CELERY_BROKER_URL="memory://", CELERY_RESULT_BACKEND="cache+memory://")


def _deny_connections(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "socket.connect":
        raise PermissionError("Migrations may not open network connections during a conversion.")


class _Migrate(migrate.Command):
    """Django's `migrate` command, which also records the migration that is being applied."""

    running: Migration | None = None

    def migration_progress_callback(
        self, action: str, migration: Any = None, fake: object = None
    ) -> None:
        self.running = migration if action == "apply_start" else None


def _describe_failure(migration: Migration, error: Exception) -> str:
    path = inspect.getfile(type(migration))
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if frame.filename == path]
    location = f"{path}, line {lines[-1]}" if lines else path
    return (
        f"The migration {migration} fails on SQLite ({describe_error(error)}). Edit {location} so "
        "that SQLite skips the failing step, and try again. In a RunPython function, put the step "
        """under 'if schema_editor.connection.vendor != "sqlite":'. Move the SQL of a RunSQL """
        "operation into such a function. Replace or remove any field or constraint that SQLite "
        "does not support. The edit does not affect databases that have already been migrated."
    )
