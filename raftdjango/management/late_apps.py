"""Create the tables of apps that were added to `shard_databases(apps=...)` after being migrated.

Django records every migration as applied in every database, even if the router prevented it from
running there. `migrate` alone would therefore never create the tables of such an app in the shards.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.apps import apps
from django.db import router
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from raftdjango.management.migration_transaction import schema_transaction
from raftdjango.shards.databases import sharded_apps

if TYPE_CHECKING:
    from collections.abc import Iterable

    from django.apps.registry import Apps
    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.migrations import Migration


def find_late_apps(connection: BaseDatabaseWrapper) -> list[str]:
    """Return the sharded apps that have recorded migrations but no tables in this shard."""
    recorded = {label for label, _ in MigrationRecorder(connection).applied_migrations()}
    # Check the current models first. That is cheap and almost always rules out every app.
    labels = _apps_without_tables(connection, apps, recorded.intersection(sharded_apps()))
    if not labels:
        return []
    state, migrations = _recorded_migrations(connection)
    for migration in migrations:
        migration.mutate_state(state, preserve=False)
    return _apps_without_tables(connection, state.apps, labels)


def run_recorded_migrations(connection: BaseDatabaseWrapper, labels: list[str]) -> None:
    """Run the recorded migrations of the given apps in a single transaction."""
    state, migrations = _recorded_migrations(connection)
    with schema_transaction(connection):
        for migration in migrations:
            if migration.app_label in labels:
                with connection.schema_editor() as editor:
                    state = migration.apply(state, editor)
            else:
                migration.mutate_state(state, preserve=False)


def _recorded_migrations(connection: BaseDatabaseWrapper) -> tuple[ProjectState, list[Migration]]:
    """Return the initial project state and the recorded migrations in dependency order."""
    executor = MigrationExecutor(connection)
    loader = executor.loader
    plan = executor.migration_plan(loader.graph.leaf_nodes(), clean_start=True)
    migrations = [
        migration
        for migration, _ in plan
        if (migration.app_label, migration.name) in loader.applied_migrations
    ]
    return ProjectState(real_apps=loader.unmigrated_apps), migrations


def _apps_without_tables(
    connection: BaseDatabaseWrapper, registry: Apps, labels: Iterable[str]
) -> list[str]:
    tables = set(connection.introspection.table_names(include_views=True))
    metas = [
        model._meta
        for model in registry.get_models()
        if model._meta.can_migrate(connection)
        and router.allow_migrate_model(connection.alias, model)
    ]
    apps_with_models = {meta.app_label for meta in metas}
    apps_with_tables = {meta.app_label for meta in metas if meta.db_table in tables}
    return sorted(apps_with_models.intersection(labels) - apps_with_tables)
