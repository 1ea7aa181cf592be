"""The configuration of the Django app."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig, apps

from raftdjango.management.isolation import isolation


class RaftDjangoConfig(AppConfig):
    """Registers checks and signal receivers. It starts no thread and opens no socket.

    In the raftnode and in the operator's commands, it also guards the loading of the other apps.
    """

    name = "raftdjango"
    verbose_name = "Raft cluster"
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Guard the models of the apps that are listed earlier, which Django imports before ours."""
        super().__init__(*args, **kwargs)
        if isolation.begin():
            # Django has not reached the later apps yet.
            for config in getattr(apps, "app_configs", {}).values():
                isolation.guard_models(config)

    def import_models(self) -> None:
        """Guard the models of the apps that are listed later, and every `ready()`."""
        super().import_models()
        if isolation.command is not None:
            configs = list(apps.get_app_configs())
            for config in configs[configs.index(self) + 1 :]:
                isolation.guard_models(config)
            for config in configs:
                isolation.guard_ready(config)

    def ready(self) -> None:
        """Register the system checks, and make the patches of Django that the project needs."""
        import raftdjango.checks  # noqa: F401
        from raftdjango.patches.table import patch_django

        patch_django()
