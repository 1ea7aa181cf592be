"""Import what the web server and the workers will import, before a cutover depends on it."""

from __future__ import annotations

from contextlib import suppress

from django.conf import settings
from django.db import DatabaseError
from django.urls import get_resolver
from django.utils.module_loading import import_string


def load_project(celery_app: str) -> None:
    """Raise an exception if the application, its views or the app's tasks cannot be imported."""
    application = getattr(settings, "ASGI_APPLICATION", None) or settings.WSGI_APPLICATION
    # Code that queries the database while it loads may need the pending migrations.
    with suppress(DatabaseError):
        if application:
            import_string(application)
        get_resolver().url_patterns  # noqa: B018 - Accessing the property imports the URLconf.
        if celery_app:
            from celery.app.utils import find_app

            find_app(celery_app).loader.import_default_modules()
