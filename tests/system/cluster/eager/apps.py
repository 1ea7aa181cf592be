"""An app that writes a row whenever a process starts."""

from __future__ import annotations

from django.apps import AppConfig


class EagerConfig(AppConfig):
    """Writes in `ready()` without catching errors, as many apps do."""

    name = "tests.system.cluster.eager"

    def ready(self) -> None:
        from tests.support.project.models import Item

        Item.objects.create(name="started")
