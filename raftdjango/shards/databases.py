"""Writes the shards' entries of `DATABASES`, and reads them back."""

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
"""The database that records each key's shard.

It is one of its own, so that no rollback or restore of the project's data takes a record back.
"""
KEYS_TABLE = "raft_shard_key"  # The prefix "raftdjango_" is for system tables.


def shard_databases(
    count: int, folder: str | Path, *, apps: Iterable[str], **settings: Any
) -> dict[str, dict[str, Any]]:
    """Return the entries of `DATABASES` for `count` shards of these apps, and for their keys."""
    if not isinstance(count, int) or count < 1:
        raise ImproperlyConfigured(f"shard_databases() needs a count of 1 or more, not {count!r}.")
    if isinstance(apps, str) or not (labels := tuple(apps)):
        raise ImproperlyConfigured('shard_databases() needs app labels, as in apps=["shop"].')

    def database(alias: str) -> dict[str, Any]:
        return {"ENGINE": ENGINE, **deepcopy(settings), "NAME": Path(folder) / f"{alias}.sqlite3"}

    shards = {f"shard_{n}": database(f"shard_{n}") | {SHARDED_APPS: labels} for n in range(count)}
    return {KEYS_ALIAS: database(KEYS_ALIAS), **shards}


def all_shards() -> list[str]:
    """Return the aliases of the shards in this machine's settings."""
    return list(filter(is_shard, django_settings.DATABASES))


def sharded_apps() -> tuple[str, ...]:
    """Return the labels of the apps whose models are in the shards."""
    databases: Any = django_settings.DATABASES
    return next((each[SHARDED_APPS] for each in databases.values() if SHARDED_APPS in each), ())


def is_sharded(model: type[Model]) -> bool:
    """Return whether a model's rows are in the shards. A proxy goes with its concrete model."""
    # The model of Django's database cache has only a part of the usual options.
    concrete = getattr(model._meta, "concrete_model", None) or model
    return concrete._meta.app_label in sharded_apps()


def crosses(field: Any) -> bool:
    """Return whether a field or a reverse relation links a sharded model and one that is not."""
    other = field.related_model
    return isinstance(other, type) and is_sharded(field.model) != is_sharded(other)
