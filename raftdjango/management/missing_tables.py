"""Handle tables that are missing during a project's first `migrate`.

A project that once stopped using django-celery-results or django-celery-beat may have a migration
that drops their tables. If the project reinstalls these apps for `raftdjango.celery`, the first
`migrate` creates the tables and then drops them. `migrate` therefore recreates them at the end.

A migration may also use a `DatabaseCache` whose table does not exist yet. In that case, `migrate`
suggests `createcachetable` instead of creating the table, because one of the project's later
migrations may create the table itself.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import settings
from django.core.cache.backends.db import DatabaseCache
from django.core.management.base import CommandError
from django.db import OperationalError, router
from django.db.migrations.loader import MigrationLoader

from raftdjango.conf import database_arguments
from raftdjango.management.migration_transaction import schema_transaction
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.models import Model

CELERY_APPS = ("django_celery_results", "django_celery_beat")


def dropped_models(connection: BaseDatabaseWrapper) -> dict[str, list[type[Model]]]:
    """Return the models in `CELERY_APPS` whose tables are missing, grouped by app label."""
    if not apps.is_installed("raftdjango.celery"):
        return {}
    tables = set(connection.introspection.table_names(include_views=True))
    dropped: dict[str, list[type[Model]]] = {}
    for label in filter(apps.is_installed, CELERY_APPS):
        if MigrationLoader.migrations_module(label)[0] is None:
            continue  # Migrations for this app are disabled in MIGRATION_MODULES.
        for model in apps.get_app_config(label).get_models():
            is_routed_here = router.allow_migrate_model(connection.alias, model)
            if is_routed_here and model._meta.db_table not in tables:
                dropped.setdefault(label, []).append(model)
    return dropped


def has_unapplied_migrations(connection: BaseDatabaseWrapper, label: str) -> bool:
    """Return whether an app has unapplied migrations, e.g. because their records were deleted."""
    loader = MigrationLoader(connection)
    return any(key not in loader.applied_migrations for key in loader.graph.leaf_nodes(label))


def create_dropped_tables(connection: BaseDatabaseWrapper, models: list[type[Model]]) -> None:
    """In a single transaction, recreate the tables of models whose migrations are all applied."""
    with schema_transaction(connection), connection.schema_editor() as editor:
        for model in models:
            editor.create_model(model)


@contextmanager
def explain_missing_cache_table() -> Iterator[None]:
    """Replace SQLite's error for a missing `DatabaseCache` table with an actionable message."""
    try:
        yield
    except OperationalError as error:
        for name, options in settings.CACHES.items():
            table = str(options.get("LOCATION"))
            if str(error) == f"no such table: {table}":
                alias = router.db_for_write(DatabaseCache(table, {}).cache_model_class)
                raise CommandError(
                    f"The project uses the cache {name!r} during migration, but its table "
                    f"{table!r} does not exist yet. Create the table with the following command, "
                    "and then run migrate again: "
                    f"{command('manage', 'createcachetable', *database_arguments(alias))}"
                ) from error
        raise
