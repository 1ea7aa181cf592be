"""Configures the Django app that has the table of keys."""

from __future__ import annotations

from django.apps import AppConfig


class ShardsConfig(AppConfig):
    name = "raftdjango.shards"
    label = "raftdjango_shards"

    def ready(self) -> None:
        from raftdjango.shards.lookups import register_lookups
        from raftdjango.shards.patches import patch_django

        register_lookups()
        patch_django()
