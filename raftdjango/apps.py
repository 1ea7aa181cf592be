"""Django app configuration for raftdjango."""

from __future__ import annotations

import functools
import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.models.signals import post_save

from raftdjango.conf import (
    PAUSE_SIGNAL_VARIABLE,
    STORAGE_BACKEND,
    database_path,
    get_settings,
    replicated_aliases,
)
from raftdjango.management.isolation import isolation
from raftdjango.settings.aliases import FORMER_DATABASES, redirect
from raftdjango.utils.files import temporary
from raftdjango.utils.files.open_files import raise_open_files_limit

if TYPE_CHECKING:
    from pathlib import Path

DATABASE_CACHE = "django.core.cache.backends.db.DatabaseCache"


class RaftDjangoConfig(AppConfig):
    """App configuration that registers raftdjango's system checks and signal receivers.

    Loading the app does not start any threads or open any sockets, except in a deployed worker (see
    `backends/node_client/worker_pause.py`). In the raftnode and in operator commands, this class
    also guards the loading of other apps so that a broken app cannot prevent the command from
    running.
    """

    name = "raftdjango"
    verbose_name = "Raft cluster"
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Set up the read-only aliases, and guard the model imports of the preceding apps."""
        super().__init__(*args, **kwargs)
        _redirect_aliases()
        if isolation.begin():
            # At this point, the registry contains only the apps listed before raftdjango.
            for config in getattr(apps, "app_configs", {}).values():
                isolation.guard_models(config)

    def import_models(self) -> None:
        """Guard the model imports of apps listed after raftdjango, and every app's `ready()`."""
        super().import_models()
        if isolation.command is not None:
            configs = list(apps.get_app_configs())
            for config in configs[configs.index(self) + 1 :]:
                isolation.guard_models(config)
            for config in configs:
                isolation.guard_ready(config)

    def ready(self) -> None:
        """Register the system checks and apply the Django patches that the project needs."""
        import raftdjango.integration.checks  # noqa: F401
        from raftdjango.integration.patches.database_tasks import patch_database_tasks
        from raftdjango.integration.patches.messages import mark_tasks_and_messages
        from raftdjango.integration.patches.table import patch_django
        from raftdjango.testing.runs import start_if_testing

        raise_open_files_limit()
        start_if_testing()
        temporary.data_directories = _data_directories
        patch_django()
        patch_database_tasks()
        mark_tasks_and_messages()
        if apps.is_installed("django.contrib.sessions"):
            from raftdjango.integration.patches.sessions import on_session_saved

            post_save.connect(on_session_saved, sender="sessions.Session")
        if apps.is_installed("django_extensions"):
            from raftdjango.integration.patches.reset_db import advise_on_reset_db

            advise_on_reset_db()
        if sys.modules.get("huey"):
            from raftdjango.ops.cron.huey import claim_periodic_tasks

            claim_periodic_tasks()
        _set_up_worker()
        if sys.argv[1:3] in (["check", "--deploy"], ["raftctl", "alerts"]):
            from raftdjango.utils.allocator import skip_final_collection

            skip_final_collection()  # A deploy waits for these commands to exit.
        # If this version of Django is missing a name that it needs, a system check reports that.
        with suppress(ImportError, AttributeError):
            _import_write_path()
            if apps.is_installed("cachalot"):
                from raftdjango.cache.cachalot import postpone_invalidations

                postpone_invalidations()


@functools.cache
def _redirect_aliases() -> None:
    """Make the other aliases of each replicated database follow it, before any model is imported.

    This runs only once, because a test runner later gives its mirrors the same `NAME`.
    """
    former = getattr(settings, FORMER_DATABASES, None)
    redirected = redirect(settings.DATABASES, former)
    if redirected:
        connections.configure_settings(settings.DATABASES)
        for connection in connections.all(initialized_only=True):
            if connection.alias in redirected:  # Importing an earlier app has created it.
                connection.close()
                del connections[connection.alias]


def _import_write_path() -> None:
    """Import the modules that Django would load on first use, possibly under the write lock.

    The cache must also connect its signal receivers before the first request starts, and make REST
    framework's throttles exact.
    """
    from raftdjango.integration.checks.backend_classes import entries, extends

    import_module("raftdjango.backends.sqlite3.compiler")
    backends = [config.get("BACKEND") for config in entries("CACHES").values()]
    if any(extends(backend, "raftdjango.cache.", DATABASE_CACHE) for backend in backends):
        import_module("raftdjango.cache")
        if apps.is_installed("rest_framework") or hasattr(settings, "REST_FRAMEWORK"):
            import_module("raftdjango.cache.throttling")
    # Unlike `extends()`, a comparison does not import other storages, some of which are large.
    if any(config.get("BACKEND") == STORAGE_BACKEND for config in entries("STORAGES").values()):
        import_module("raftdjango.storage")


def _set_up_worker() -> None:
    """Do what the systemd unit of a worker or a scheduler asks for."""
    report = None
    # A project with another broker may not have installed the app `raftdjango.celery`.
    if "NOTIFY_SOCKET" in os.environ and "celery" in sys.modules:
        from raftdjango.celery import unit_status

        unit_status.connect_signals()
        report = unit_status.report
    if os.environ.get(PAUSE_SIGNAL_VARIABLE):
        from raftdjango.backends.node_client.worker_pause import pause_while_outdated

        pause_while_outdated(report)


def _data_directories() -> list[Path]:
    """Return `DATA_DIR` and the databases' directories, unless the process does not use them."""
    from raftdjango.testing import runs

    aliases = replicated_aliases()
    if not aliases or runs.has_started():
        return []
    try:
        return [get_settings().data_dir, *(database_path(alias).parent for alias in aliases)]
    except (ImproperlyConfigured, TypeError, ValueError):  # The system checks report these errors.
        return []
