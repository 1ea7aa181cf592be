"""Prevent rows of one shard from being mistaken for rows of another shard.

Django identifies a row only by its primary key. Each shard therefore allocates its auto-increment
keys from a separate range, so that a key from another shard matches no row. Wherever the backend
has access to the model instance, it also rejects instances that belong to another shard.
"""

from __future__ import annotations

from numbers import Number
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.db import router
from django.db.models import Model

from raftdjango.conf import SHARDED_APPS, is_shard
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Iterable

KEYS_PER_SHARD = 10**12
"""Size of each shard's primary key range.

With up to 9,000 shards, all keys are below 2**53, so JavaScript can represent them exactly.
"""


def auto_increment_range(alias: str) -> range:
    """Return the range of auto-increment primary keys for a shard.

    Keys below the first shard's range are reserved for rows that were created outside the shards.
    """
    start = (int(alias.removeprefix("shard_")) + 1) * KEYS_PER_SHARD
    return range(start, start + KEYS_PER_SHARD)


def shards_of_objects(values: Iterable[Any]) -> dict[str, str]:
    """Return the model labels of the instances in `values`, keyed by shard alias."""
    labels = {value._state.db: value._meta.label for value in values if isinstance(value, Model)}
    return {alias: label for alias, label in labels.items() if alias and is_shard(alias)}


def check_same_shard(labels_by_shard: dict[str, str], alias: str) -> None:
    """Raise `ValueError` if a query on a shard uses a model instance from another shard."""
    for shard, label in labels_by_shard.items():
        if shard != alias and is_shard(alias):
            raise ValueError(
                f"This {label} instance belongs to {shard!r}, but the query runs on {alias!r}, "
                "where its primary key matches a different row or no row at all. Use the instance "
                "inside a shard() block for its own shard key."
            )


def check_insert(query: Any, alias: str) -> None:
    """Reject rows that reference another shard's objects or use another shard's primary keys."""
    generic_keys = [field for field in query.get_meta().private_fields if field.many_to_one]
    for field in (*query.fields, *generic_keys):
        if field.is_relation:
            related_objects = (field.get_cached_value(obj, None) for obj in query.objs)
            check_same_shard(shards_of_objects(related_objects), alias)
        elif field is field.model._meta.auto_field:
            for obj in query.objs:
                _check_key(field, getattr(obj, field.attname), alias)


def check_update(query: Any, alias: str) -> None:
    """Reject an update that assigns another shard's object or another shard's primary key."""
    check_same_shard(shards_of_objects(value for _, _, value in query.values), alias)
    for field, _, value in query.values:
        if field is field.model._meta.auto_field:
            _check_key(field, value, alias)


def _check_key(field: Any, value: Any, alias: str) -> None:
    """Raise `ValueError` if an explicit primary key is in another shard's range.

    SQLite generates new keys above the largest key in the table, so a single such key could move
    all subsequent keys into the wrong range.
    """
    key_range = auto_increment_range(alias)
    if not isinstance(value, Number | str):
        return
    key = field.get_prep_value(value)
    if key >= KEYS_PER_SHARD and key not in key_range:
        raise ValueError(
            f"The primary key {key} for {field.model._meta.label} is in the key range of another "
            f"shard. The auto-increment keys of {alias!r} are between {key_range.start:,} and "
            f"{key_range.stop:,}. Let the shard generate the key, or give the model a primary key "
            "that is not auto-incremented."
        )


def explain_missing_table(message: str, alias: str) -> str | None:
    """Return a clearer message for a "no such table" error, or None if sharding is not involved."""
    table = message.removeprefix("no such table: ").removeprefix("main.")
    sharded_apps = _sharded_apps()
    if table == message or not sharded_apps or not apps.models_ready:
        return None
    model = _model_for_table(table)
    if model is None:
        return None
    if is_shard(alias) and router.allow_migrate_model(alias, model):
        return (
            f"{message}. The shard {alias!r} has unapplied migrations. Run "
            f"'{command('manage', 'migrate')}'."
        )
    is_sharded = model._meta.app_label in sharded_apps
    if is_sharded == is_shard(alias):
        return None
    status = "sharded" if is_sharded else "not sharded"
    return (
        f"This query runs on {alias!r} but uses {model._meta.label}, which is {status}. Joins, "
        "subqueries, constraints and using() cannot span a shard and another database. Query that "
        "model separately and pass a list of its primary keys, or use prefetch_related()."
    )


def _sharded_apps() -> set[str]:
    databases: Any = settings.DATABASES.values()
    return {label for database in databases for label in database.get(SHARDED_APPS, ())}


def _model_for_table(table: str) -> type[Model] | None:
    for model in apps.get_models(include_auto_created=True):
        if model._meta.db_table == table and not model._meta.proxy:
            return model
    return None
