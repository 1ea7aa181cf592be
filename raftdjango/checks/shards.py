"""Checks the settings and the relations of a project with shards."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Tags, Warning, register  # noqa: A004
from django.db import DEFAULT_DB_ALIAS, router
from django.db.models import DO_NOTHING, AutoField, ForeignKey, UUIDField

from raftdjango.checks.lenient_settings import database_file
from raftdjango.checks.messages import error, warning
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import is_shard, replicated_aliases
from raftdjango.shards.databases import KEYS_ALIAS, all_shards, crosses, is_sharded, sharded_apps
from raftdjango.shards.keys import SET_UP, is_set_up
from raftdjango.system_tables.schema import project_tables_and_views

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator


MOVE_ROWS = (
    'Copy the rows into the shards and drop those tables, as "Shard an app that has rows" in the '
    "manual shows, or take the app out of shard_databases()."
)


@register(Tags.models)
def check_shards(**kwargs: Any) -> list[CheckMessage]:
    """Check the shards, if there are any (E026-E029, W024, W026)."""
    if not all_shards():
        return []
    return [*_check_settings(), *_check_relations(), *_check_generic(), *_check_targets()]


@register("raftdjango")
def check_left_tables(**kwargs: Any) -> list[CheckMessage]:
    """Warn of tables that an app has left behind when it was sharded, or ceased to be (W025)."""
    if not (shards := all_shards()):
        return []
    found = []
    for alias in dict.fromkeys([DEFAULT_DB_ALIAS, *replicated_aliases()]):
        if alias in shards[1:]:  # The first shard is the oldest.
            continue
        tables = _tables_of(alias)
        labels = {
            model._meta.app_label
            for model in apps.get_models()
            if model._meta.managed
            and not model._meta.proxy
            and model._meta.db_table in tables
            and (is_sharded(model) or is_shard(alias))
            and not router.allow_migrate_model(alias, model)
        }
        for label in sorted(labels):
            what, remedy = (
                ("is not sharded, but the shards have", "Put it back into shard_databases().")
                if is_shard(alias)
                else (f"is sharded, but {alias!r} still has", MOVE_ROWS)
            )
            message = f"The app {label!r} {what} its tables. It shows none of the rows in them."
            found.append(warning("W025", message, remedy))
    return found


def _tables_of(alias: str) -> Collection[str]:
    """Read the file itself, since a check must not wait for a raftnode."""
    with suppress(sqlite3.Error), closing(connect_read_only(Path(database_file(alias)))) as file:
        return project_tables_and_views(file)
    return ()


def _check_settings() -> Iterator[CheckMessage]:
    if not is_set_up():
        yield error("E026", "DATABASES has shards, but nothing sends queries to them.", SET_UP)
    for label in sharded_apps():
        if label not in apps.app_configs or label.startswith("raftdjango"):
            yield error(
                "E027",
                f"shard_databases() names {label!r}, which is no label of an app to be sharded.",
                'Give the labels of installed apps, such as "shop" for "mysite.shop".',
            )
    databases = settings.DATABASES
    if any(databases.get(each, {}).get("ATOMIC_REQUESTS") for each in (KEYS_ALIAS, *all_shards())):
        yield error(
            "E028",
            "The shards have ATOMIC_REQUESTS, so each request would lock all of them.",
            "Remove it, and use transaction.atomic(using=current_shard()) in views.",
        )


def _check_relations() -> Iterator[CheckMessage]:
    for model in apps.get_models(include_auto_created=True):
        for field in model._meta.local_fields:
            relation: Any = field.remote_field
            if not crosses(field):
                continue
            if getattr(field, "db_constraint", False) or relation.on_delete is not DO_NOTHING:
                yield Error(
                    f"{model._meta.label}.{field.name} links a sharded model and one that is not. "
                    "Neither a constraint nor a deletion reaches another database.",
                    hint="Use a ForeignKey with on_delete=DO_NOTHING and db_constraint=False, also "
                    "for a content type, or shard both apps.",
                    obj=field,
                    id="raftdjango.E029",
                )


def _check_generic() -> Iterator[CheckMessage]:
    for model in apps.get_models():
        for field in model._meta.private_fields:
            if field.one_to_many and crosses(field):
                yield Warning(
                    f"{field} links a sharded model and one that is not, so deleting a "
                    f"{model._meta.label} fails.",
                    hint="Shard both apps, or remove the GenericRelation. A GenericForeignKey "
                    "works without it.",
                    obj=field,
                    id="raftdjango.W026",
                )


def _check_targets() -> Iterator[CheckMessage]:
    """Django prefetches and removes related objects by bare values, which no lookup can check."""
    targets = {
        field.target_field: None
        for model in apps.get_models(include_auto_created=True)
        for field in model._meta.local_fields
        if isinstance(field, ForeignKey) and isinstance(field.remote_field.model, type)
    }
    for field in targets:
        if is_sharded(field.model) and not isinstance(field, AutoField | UUIDField | ForeignKey):
            yield Warning(
                f"Relations refer to {field}, whose values may repeat in other shards. An object "
                "of one shard could be taken for that of another.",
                hint="Refer to an automatic key or a UUID. If a value means the same in all "
                "shards, add this check to SILENCED_SYSTEM_CHECKS.",
                obj=field,
                id="raftdjango.W024",
            )
