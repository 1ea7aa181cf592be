"""Generate and inspect the `DATABASES` entries for shards."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings as django_settings
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import ENGINE, SHARDED_APPS, is_shard

if TYPE_CHECKING:
    from collections.abc import Iterable

    from django.db.models import Model

KEYS_ALIAS = "shard_keys"
"""Alias of the database that maps shard keys to shards.

A separate database is used so that rolling back or restoring the project's data cannot undo the
assignment of a key to a shard.
"""
KEYS_TABLE = "raft_shard_key"  # The prefix "raftdjango_" is reserved for system tables.


def shard_databases(
    count: int, folder: str | Path, *, apps: Iterable[str], **settings: Any
) -> dict[str, dict[str, Any]]:
    """Return `DATABASES` entries for `count` shards and for the shard key database."""
    if not isinstance(count, int) or count < 1:
        raise ImproperlyConfigured(
            f"The count argument of shard_databases() must be a positive integer, not {count!r}."
        )
    labels = () if isinstance(apps, str) else tuple(apps)
    if not labels:
        raise ImproperlyConfigured(
            "The apps argument of shard_databases() must be a non-empty list of app labels, such "
            'as ["shop"].'
        )

    def database(alias: str) -> dict[str, Any]:
        return {"ENGINE": ENGINE, **deepcopy(settings), "NAME": Path(folder) / f"{alias}.sqlite3"}

    aliases = [f"shard_{number}" for number in range(count)]
    shards = {alias: database(alias) | {SHARDED_APPS: labels} for alias in aliases}
    return {KEYS_ALIAS: database(KEYS_ALIAS), **shards}


def all_shards() -> list[str]:
    """Return the aliases of all shards that are configured on this machine."""
    return list(filter(is_shard, django_settings.DATABASES))


def sharded_apps() -> tuple[str, ...]:
    """Return the labels of the apps whose models are stored in the shards."""
    databases: Any = django_settings.DATABASES
    for config in databases.values():
        if SHARDED_APPS in config:
            labels: tuple[str, ...] = config[SHARDED_APPS]
            return labels
    return ()


def is_sharded(model: type[Model]) -> bool:
    """Return whether a model is sharded. A proxy model is sharded if its concrete model is."""
    # The stand-in model that Django's database cache passes to routers has no `concrete_model`.
    concrete = getattr(model._meta, "concrete_model", None) or model
    return concrete._meta.app_label in sharded_apps()


def crosses_shard_boundary(field: Any) -> bool:
    """Return whether a field or reverse relation links a sharded model to an unsharded model."""
    related_model = field.related_model
    return isinstance(related_model, type) and is_sharded(field.model) != is_sharded(related_model)
