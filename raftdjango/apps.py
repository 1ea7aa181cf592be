"""The Django application."""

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
    """Registers checks; starts no thread and opens no socket."""

    name = "raftdjango"
    verbose_name = "Raft cluster"
    default_auto_field = "django.db.models.BigAutoField"

    def import_models(self) -> None:
        """Also see that a raftnode starts whatever applications want of the database in `ready()`."""
        super().import_models()
        if waits_for_itself():
            for config in apps.get_app_configs():
                config.ready = _without_database(config.name, config.ready)  # type: ignore[method-assign]

    def ready(self) -> None:
        """Register the system checks, and what requests need."""
        import raftdjango.checks
        import raftdjango.request_hooks  # noqa: F401


def _without_database(name: str, ready: Callable[[], None]) -> Callable[[], None]:
    """`ready`, which may fail for want of the database: the raftnode brings that, and needs no `ready`."""

    def ready_or_not() -> None:
        try:
            ready()
        except Error as error:
            logger.warning(
                "AppConfig.ready() of %s was broken off in the raftnode, which starts without it: %s",
                name,
                error,
            )

    return ready_or_not
