"""System checks for the settings, model relations and admin options of a sharded project."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Tags, Warning, register  # noqa: A004
from django.core.exceptions import FieldDoesNotExist
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.models import DO_NOTHING, AutoField, ForeignKey, UUIDField

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import SERVER_CHECKS, is_shard, replicated_aliases
from raftdjango.formats.system_tables.schema import project_tables_and_views
from raftdjango.integration.checks.lenient_settings import database_name_setting
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.shards.databases import (
    KEYS_ALIAS,
    all_shards,
    crosses_shard_boundary,
    is_sharded,
    sharded_apps,
)
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator


QUERY_OPTIONS = ("search_fields", "list_filter", "ordering", "list_display", "date_hierarchy")
"""`ModelAdmin` options that specify fields for filtering or sorting the changelist."""


@register_by_level(Tags.models, SERVER_CHECKS)
def check_shards(**kwargs: Any) -> list[CheckMessage]:
    """Check the configuration of a project that has shards (E026-E029, W024, W026, W029)."""
    if not all_shards():
        return []
    return [
        *_check_settings(),
        *_check_relations(),
        *_check_generic_relations(),
        *_check_relation_targets(),
    ]


@register("raftdjango")
def check_leftover_tables(**kwargs: Any) -> list[CheckMessage]:
    """Report rows left behind after an app was moved into or out of the shards (W025)."""
    if not all_shards():
        return []
    labels = {
        (is_shard(alias), label): alias
        for alias in dict.fromkeys([DEFAULT_DB_ALIAS, *replicated_aliases()])
        for label in sorted(_apps_with_leftover_rows(alias))
    }
    return [_leftover_rows_error(alias, label) for (_, label), alias in labels.items()]


def _apps_with_leftover_rows(alias: str) -> set[str]:
    """Return the labels of apps that have rows in a database they are no longer routed to."""
    label_by_table = {
        model._meta.db_table: model._meta.app_label
        for model in apps.get_models()
        if model._meta.managed
        and not model._meta.proxy
        and (is_sharded(model) or is_shard(alias))
        and not router.allow_migrate_model(alias, model)
    }
    return {label_by_table[table] for table in _tables_with_rows(alias, label_by_table)}


def _leftover_rows_error(alias: str, label: str) -> CheckMessage:
    if is_shard(alias):
        return error(
            "W025",
            f"The app {label!r} is not sharded, but the shards still contain its rows, which are "
            "not visible to the app.",
            "Add the app back to the apps argument of shard_databases().",
        )
    return error(
        "W025",
        f"The app {label!r} is sharded, but database {alias!r} still contains its rows, which are "
        "not visible to the app.",
        "Remove the app from shard_databases(). Alternatively, silence this check while you copy "
        "the rows to the shards and drop the old tables (see "
        f"'{help_command('guides/shards/shard-an-app-that-has-rows')}').",
    )


def _tables_with_rows(alias: str, tables: Collection[str]) -> list[str]:
    """Return those of the tables that exist in a database and are not empty.

    Read the SQLite file directly because system checks must not wait for a raftnode.
    """
    quote = connections[alias].ops.quote_name
    with (
        suppress(sqlite3.Error),
        closing(connect_read_only(Path(database_name_setting(alias)))) as connection,
    ):
        return [
            table
            for table in project_tables_and_views(connection)
            if table in tables and connection.execute(f"SELECT 1 FROM {quote(table)}").fetchone()  # noqa: S608
        ]
    return []


def _check_settings() -> Iterator[CheckMessage]:
    from raftdjango.shards.keys import SETUP_HINT, is_set_up

    if not is_set_up():
        yield error(
            "E026", "DATABASES contains shards, but sharding is not fully configured.", SETUP_HINT
        )
    for label in sharded_apps():
        if label not in apps.app_configs or label.startswith("raftdjango"):
            yield error(
                "E027",
                f"shard_databases() was given the app label {label!r}, which does not refer to an "
                "installed app that can be sharded.",
                'Use the labels of your installed apps, for example "shop" for "mysite.shop".',
            )
    aliases = (KEYS_ALIAS, *all_shards())
    if any(settings.DATABASES.get(alias, {}).get("ATOMIC_REQUESTS") for alias in aliases):
        yield error(
            "E028",
            "ATOMIC_REQUESTS is enabled for the shards, so every request would lock every shard.",
            "Remove ATOMIC_REQUESTS from the shards' settings, and use "
            "transaction.atomic(using=current_shard()) in your views instead.",
        )
    if settings.DATABASES[DEFAULT_DB_ALIAS].get("ATOMIC_REQUESTS"):
        yield warning(
            "W029",
            "ATOMIC_REQUESTS is enabled for the 'default' database, but it does not cover the "
            "shards. If a view fails, its writes to a shard are not rolled back.",
            "In each view that writes to a shard, wrap the writes in "
            "`with transaction.atomic(using=current_shard()):`. Then add 'raftdjango.W029' to "
            "SILENCED_SYSTEM_CHECKS.",
        )


def _check_relations() -> Iterator[CheckMessage]:
    for model in apps.get_models(include_auto_created=True):
        for field in model._meta.local_fields:
            relation: Any = field.remote_field
            if not crosses_shard_boundary(field):
                continue
            if getattr(field, "db_constraint", False) or relation.on_delete is not DO_NOTHING:
                yield Error(
                    f"{model._meta.label}.{field.name} is a relation between a sharded model and "
                    "an unsharded model. Foreign key constraints and on_delete actions do not "
                    "work across databases.",
                    hint="Use a ForeignKey with on_delete=DO_NOTHING and db_constraint=False, or "
                    "shard both apps. This also applies to foreign keys to ContentType.",
                    obj=field,
                    id="raftdjango.E029",
                )


def _check_generic_relations() -> Iterator[CheckMessage]:
    for model in apps.get_models():
        for field in model._meta.private_fields:
            if field.one_to_many and crosses_shard_boundary(field):
                yield Error(
                    f"{field} is a generic relation between a sharded model and an unsharded "
                    f"model, so deleting {model._meta.label} objects will fail.",
                    hint="Shard both apps, or remove the GenericRelation. A GenericForeignKey "
                    "does not require a GenericRelation.",
                    obj=field,
                    id="raftdjango.W026",
                )


def _check_relation_targets() -> Iterator[CheckMessage]:
    """Warn about foreign keys that refer to a field whose values are not unique across shards.

    When Django prefetches or removes related objects, it filters by raw field values rather than
    by model instances, so the shard-aware lookups cannot detect an object from another shard.
    """
    target_fields = dict.fromkeys(
        field.target_field
        for model in apps.get_models(include_auto_created=True)
        for field in model._meta.local_fields
        if isinstance(field, ForeignKey) and isinstance(field.remote_field.model, type)
    )
    for field in target_fields:
        if is_sharded(field.model) and not isinstance(field, AutoField | UUIDField | ForeignKey):
            yield Warning(
                f"{field} is the target of a relation, but its values may not be unique across "
                "shards. An object in one shard could be mistaken for an object in another.",
                hint="Use an auto-increment primary key or a UUIDField as the target. If each "
                "value refers to the same object in every shard, add this check to "
                "SILENCED_SYSTEM_CHECKS.",
                obj=field,
                id="raftdjango.W024",
            )


@register(Tags.admin)
def check_sharded_admin(**kwargs: Any) -> list[CheckMessage]:
    """Warn about admin options that require a join between sharded and unsharded models (W027)."""
    if not (all_shards() and apps.is_installed("django.contrib.admin")):
        return []
    from django.contrib.admin import sites

    messages: list[CheckMessage] = []
    for site in getattr(sites, "all_sites", ()):
        for model, model_admin in getattr(site, "_registry", {}).items():
            messages.extend(_check_model_admin(model, model_admin))
    return messages


def _check_model_admin(model: Any, model_admin: Any) -> Iterator[CheckMessage]:
    from django.contrib.admin import RelatedOnlyFieldListFilter

    for option, path, filter_class in _queried_paths(model_admin):
        if _joins_across_databases(
            model,
            path.lstrip("-^=@"),
            is_ordering=option in {"list_display", "ordering"},
            uses_subquery=filter_class is RelatedOnlyFieldListFilter,
        ):
            yield Warning(
                f"The value of {option} includes {path!r}, which requires a join between a "
                "sharded model and an unsharded model.",
                hint="Remove the entry, or store a copy of the related value in this model. You "
                "can keep a list_display column if you exclude it from sortable_by.",
                obj=type(model_admin),
                id="raftdjango.W027",
            )


def _queried_paths(model_admin: Any) -> Iterator[tuple[str, str, object]]:
    """Yield `(option, field path, filter class)` for each field used to filter or sort.

    The filter class is None unless the entry is a `(path, class)` pair, as in `list_filter`.
    """
    for option in QUERY_OPTIONS:
        value = getattr(model_admin, option)
        entries = value if isinstance(value, list | tuple) else [value]
        for entry in entries:
            if isinstance(entry, list | tuple) and len(entry) == 2:
                path, filter_class = entry
            else:
                path = entry
                filter_class = None
            if isinstance(path, str) and _is_queried(model_admin, option, path):
                yield option, path, filter_class


def _is_queried(model_admin: Any, option: str, path: str) -> bool:
    """Return whether an admin option's entry can affect the query.

    A `list_display` column affects the query only if the column is sortable.
    """
    if option != "list_display" or model_admin.sortable_by is None:
        return True
    return path in model_admin.sortable_by


def _joins_across_databases(
    model: Any, path: str, *, is_ordering: bool, uses_subquery: bool
) -> bool:
    """Return whether a query on this field path involves both sharded and unsharded tables."""
    name, _, remaining_path = path.partition("__")
    try:
        field = model._meta.get_field(name)
    except FieldDoesNotExist:  # The name refers to a lookup or a method rather than a field.
        return False
    related_model = field.related_model
    if not isinstance(related_model, type):
        return False
    if not crosses_shard_boundary(field):
        return _joins_across_databases(
            related_model, remaining_path, is_ordering=is_ordering, uses_subquery=uses_subquery
        )
    if uses_subquery or not field.concrete:
        return True
    if not remaining_path:
        # Ordering by a relation uses the related model's default ordering, if it has one.
        related_options = related_model._meta  # type: ignore[attr-defined]
        return is_ordering and name == field.name and bool(related_options.ordering)
    # Filtering on the foreign key's own value does not require a join.
    next_name = remaining_path.partition("__")[0]
    return next_name not in {"pk", field.target_field.name, *field.get_lookups()}
