"""The configuration of the Django app."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from django.apps import AppConfig, apps
from django.db import Error

from raftdjango.client.in_raftnode import waits_for_itself

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.node")


class RaftDjangoConfig(AppConfig):
    """Registers checks and signal receivers. It starts no thread and opens no socket."""

    name = "raftdjango"
    verbose_name = "Raft cluster"
    default_auto_field = "django.db.models.BigAutoField"

    def import_models(self) -> None:
        """In a raftnode, also keep database errors in any app's `ready()` from ending the process.

        Django calls this method before it calls the first `ready()`.
        """
        super().import_models()
        if waits_for_itself():
            for config in apps.get_app_configs():
                config.ready = _ignoring_database_errors(config.name, config.ready)  # type: ignore[method-assign]

    def ready(self) -> None:
        """Register the system checks, and make the patches of Django that the project needs."""
        import raftdjango.checks  # noqa: F401
        from raftdjango.patches.table import patch_django

        patch_django()


def _ignoring_database_errors(name: str, ready: Callable[[], None]) -> Callable[[], None]:
    """Wrap an app's `ready()` so that a database error is only logged.

    The database may be unusable until the raftnode runs, and the raftnode does not need `ready()`.
    """

    def guarded_ready() -> None:
        try:
            ready()
        except Error as error:
            logger.warning(
                "AppConfig.ready() of %s was broken off in the raftnode, which starts without "
                "it: %s",
                name,
                error,
            )

    return guarded_ready
