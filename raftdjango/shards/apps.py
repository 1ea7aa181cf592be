"""App configuration for `raftdjango.shards`, which provides the shard key table."""

from __future__ import annotations

from contextlib import suppress

from django.apps import AppConfig


class ShardsConfig(AppConfig):
    name = "raftdjango.shards"
    label = "raftdjango_shards"

    def ready(self) -> None:
        # If Django does not provide the lookups' base classes, a system check reports the problem.
        with suppress(ImportError):
            from raftdjango.shards.lookups import register_lookups

            register_lookups()
