"""Configures the Django app that has the table of keys."""

from __future__ import annotations

from contextlib import suppress

from django.apps import AppConfig


class ShardsConfig(AppConfig):
    name = "raftdjango.shards"
    label = "raftdjango_shards"

    def ready(self) -> None:
        with suppress(ImportError):  # A system check names the class that Django lacks.
            from raftdjango.shards.lookups import register_lookups

            register_lookups()
