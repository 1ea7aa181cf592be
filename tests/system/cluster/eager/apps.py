"""An application that writes a row and makes a fresh read whenever a process starts."""

from __future__ import annotations

from django.apps import AppConfig


class EagerConfig(AppConfig):
    """Catches nothing, as many do not."""

    name = "tests.system.cluster.eager"

    def ready(self) -> None:
        from tests.support.project.models import Item

        Item.objects.create(name="started")
