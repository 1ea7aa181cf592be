"""Keeps the rows of one shard from being taken for those of another.

Django knows a row only by its primary key. So each shard takes its automatic keys from a range of
its own, and a key of another shard matches nothing. Where the backend still sees the object, it
refuses one of another shard.
"""

from __future__ import annotations

from numbers import Number
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.db import router
from django.db.models import Model

from raftdjango.conf import SHARDED_APPS, is_shard

if TYPE_CHECKING:
    from collections.abc import Iterable

KEYS_PER_SHARD = 10**12
"""The keys of 9,000 shards stay below 2**53, so that JavaScript reads them exactly."""


def automatic_keys(alias: str) -> range:
    """Return a shard's range of keys. Those below the first shard's are for rows from elsewhere."""
    start = (int(alias.removeprefix("shard_")) + 1) * KEYS_PER_SHARD
    return range(start, start + KEYS_PER_SHARD)


def homes_of(values: Iterable[Any]) -> dict[str, str]:
    """Return the shards of the objects among these values, each with one of their models."""
    homes = {each._state.db: each._meta.label for each in values if isinstance(each, Model)}
    return {home: label for home, label in homes.items() if home and is_shard(home)}


def check_homes(homes: dict[str, str], alias: str) -> None:
    """Raise `ValueError` if a query in a shard was given an object of another."""
    for home, label in homes.items():
        if home != alias and is_shard(alias):
            raise ValueError(
                f"This {label} is of {home!r}, and the query runs in {alias!r}, where its primary "
                "key means another row or none. Use it inside the shard() of its own key."
            )


def check_insert(query: Any, alias: str) -> None:
    """Refuse rows that refer to another shard's objects, or have a key in another's range."""
    generic = [each for each in query.get_meta().private_fields if each.many_to_one]
    for field in (*query.fields, *generic):
        if field.is_relation:
            check_homes(homes_of(field.get_cached_value(each, None) for each in query.objs), alias)
        elif field is field.model._meta.auto_field:
            for each in query.objs:
                _check_key(field, getattr(each, field.attname), alias)


def check_update(query: Any, alias: str) -> None:
    """Refuse to set a field to another shard's object, or a key to one in another's range."""
    check_homes(homes_of(value for _, _, value in query.values), alias)
    for field, _, value in query.values:
        if field is field.model._meta.auto_field:
            _check_key(field, value, alias)


def _check_key(field: Any, given: Any, alias: str) -> None:
    """SQLite counts on from a table's largest key, so one such key would bring many more."""
    own = automatic_keys(alias)
    key = field.get_prep_value(given) if isinstance(given, Number | str) else 0
    if key >= KEYS_PER_SHARD and key not in own:
        raise ValueError(
            f"The automatic keys of {alias!r} are between {own.start:,} and {own.stop:,}. A "
            f"{field.model._meta.label} with the key {key} would be among those of another shard. "
            "Leave the key to the shard, or give the model a primary key that is not automatic."
        )


def explain_missing_table(message: str, alias: str) -> str:
    """Return what to say in place of SQLite's "no such table", or "" if shards play no part."""
    table = message.removeprefix("no such table: ").removeprefix("main.")
    databases: Any = settings.DATABASES.values()
    sharded = {label for each in databases for label in each.get(SHARDED_APPS, ())}
    if table == message or not sharded or not apps.models_ready:
        return ""
    models = apps.get_models(include_auto_created=True)
    model = next((m for m in models if m._meta.db_table == table and not m._meta.proxy), None)
    if model is None:
        return ""
    if is_shard(alias) and router.allow_migrate_model(alias, model):
        return f"{message}. The shard {alias!r} lacks a migration. Run: manage.py migrate"
    is_sharded = model._meta.app_label in sharded
    if is_sharded == is_shard(alias):
        return ""
    where = "sharded" if is_sharded else "not sharded"
    return (
        f"This query runs in {alias!r}, and needs {model._meta.label}, which is {where}. Joins, "
        "subqueries, constraints and using() do not reach between a shard and another database. "
        "Query that model by itself, and pass on a list of its keys, or use prefetch_related()."
    )
