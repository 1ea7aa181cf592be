"""App configuration for the Celery broker, outbox and scheduler."""

from __future__ import annotations

import django
from django.apps import AppConfig
from django.db.models.signals import post_migrate
from django.utils.translation import gettext_lazy as _


class CeleryConfig(AppConfig):
    name = "raftdjango.celery"
    label = "raftdjango_celery"
    verbose_name = _("Tasks")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system checks and signal receivers, and apply the Celery patches."""
        import raftdjango.celery.broker.worker
        import raftdjango.celery.checks
        import raftdjango.celery.shards
        import raftdjango.celery.wait_for_sender
        from raftdjango.celery.patches import patch_celery
        from raftdjango.celery.subscribing import subscribe_after_migrate

        post_migrate.connect(subscribe_after_migrate, sender=self)
        patch_celery()
        if django.VERSION >= (6, 0):
            # A worker needs the package's signal receiver even if no task is defined yet.
            import raftdjango.celery.django_tasks  # noqa: F401
