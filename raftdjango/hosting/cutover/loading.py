"""Import a release's code before a cutover holds requests."""

from __future__ import annotations

from contextlib import suppress

from django.conf import settings
from django.core.management import get_commands, load_command_class
from django.db import DatabaseError, connections
from django.urls import get_resolver
from django.utils.module_loading import import_string

from raftdjango.integration.migration_analysis.history import load_files
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.allocator import freeze_heap, skip_final_collection


def load_project(celery_app: str) -> None:
    """Raise an exception if the application, its views or the app's tasks cannot be imported."""
    skip_final_collection()
    application = getattr(settings, "ASGI_APPLICATION", None) or settings.WSGI_APPLICATION
    # Code that queries the database while it loads may need the pending migrations.
    with suppress(DatabaseError):
        if application:
            import_string(application)
        get_resolver().url_patterns  # noqa: B018 - Accessing the property imports the URLconf.
        if celery_app:
            from celery.app.utils import find_app

            find_app(celery_app).loader.import_default_modules()


def load_migrations() -> None:
    """Import what `migrate` needs. Raise `OperationAborted` if this process has used a database.

    The old code is still writing, so any data that the project has read would be stale later.
    """
    load_command_class(get_commands()["migrate"], "migrate")
    load_files()
    for connection in connections.all(initialized_only=True):
        # Django sets `health_check_done` when it connects, and `close()` does not reset it.
        if connection.connection is not None or connection.health_check_done:
            raise OperationAborted(
                "The project uses a database while it loads, so it cannot be loaded in advance."
            )
    # This shortens the garbage collections during the migrations.
    freeze_heap()
