"""Django's migration graph and plans for a given set of applied migrations, without a database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.db.migrations.exceptions import CircularDependencyError, NodeNotFoundError
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.state import ProjectState
from django.utils.functional import cached_property

from .reports import (
    MigrationProblem,
    format_keys,
    to_json,
    to_set,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from django.db.migrations import Migration

    from .reports import Catalog, Key


def key_of(migration: Migration) -> Key:
    """Return the app label and the name of a migration."""
    return migration.app_label, migration.name


def load_files() -> MigrationLoader:
    """Import the project's migration files."""
    files = MigrationLoader(None, load=False)
    files.load_disk()
    return files


def read_catalog(files: MigrationLoader | None = None) -> Catalog:
    """Return the list of the project's migrations."""
    migrations = (files or load_files()).disk_migrations
    return {
        "aliases": list(settings.DATABASES),
        "apps": list(apps.app_configs),
        "files": to_json(migrations),
        "squashes": [
            (list(key), to_json(migration.replaces))
            for key, migration in migrations.items()
            if migration.replaces
        ],
    }


class MigrationHistory(MigrationLoader):
    """The graph that `migrate` would build if `django_migrations` had the given rows."""

    graph: Any

    def __init__(self, files: MigrationLoader, rows: Iterable[Key]) -> None:
        self.files = files
        self.rows = frozenset(rows)
        try:
            super().__init__(None)
        except (NodeNotFoundError, CircularDependencyError, ValueError) as error:
            raise MigrationProblem(
                f"The dependencies of the migrations are invalid: {str(error).rstrip('.')}. Check "
                "that all migration files have been added to Git."
            ) from None
        self._check_squashes()

    def load_disk(self) -> None:
        """Reuse the files that have already been imported."""
        self.disk_migrations = self.files.disk_migrations
        self.migrated_apps = self.files.migrated_apps
        self.unmigrated_apps = self.files.unmigrated_apps

    @property
    def applied_migrations(self) -> Any:
        """The rows, and the squashed migrations whose replaced migrations are all applied."""
        return self._applied

    @applied_migrations.setter
    def applied_migrations(self, _value: Any) -> None:
        # Django assigns this attribute at the point where it would read the database.
        self._applied = dict.fromkeys(self.rows)

    def _check_squashes(self) -> None:
        # Django would skip the remaining operations of such a migration without an error.
        for key, migration in self.disk_migrations.items():
            records = self.records(key)
            missing = records - self.rows - set(self.disk_migrations)
            if missing and records & self.rows:
                raise MigrationProblem(
                    f"Only a part of the squashed migration {migration} would have to run, which "
                    f"requires the deleted files of {format_keys(missing)}. Deploy a commit that "
                    "still has these files first."
                )

    def check(self, alias: str) -> None:
        """Raise `MigrationProblem` if `migrate` would reject this history."""
        for app, names in self.detect_conflicts().items():
            raise MigrationProblem(
                f"The app {app} has conflicting migrations: {', '.join(names)}. Run 'manage.py "
                "makemigrations --merge', and add the new migration to Git."
            )
        for key in sorted(self.rows.intersection(self.graph.nodes)):
            if missing := self.parents(key).difference(self.applied_migrations):
                raise MigrationProblem(
                    f"The database {alias!r} has the migration {format_keys([key])}, but not its "
                    f"dependency {format_keys([min(missing)])}. Change the dependencies so that "
                    "new migrations come after the migrations that have been deployed."
                )

    def parents(self, key: Key) -> set[Key]:
        """Return the direct dependencies of a migration."""
        return {node.key for node in self.graph.node_map[key].parents}

    def with_dependents(self, keys: Iterable[Key]) -> set[Key]:
        """Return the given migrations and all migrations that depend on them."""
        return {dependent for key in keys for dependent in self.graph.backwards_plan(key)}

    def records(self, key: Key) -> set[Key]:
        """Return the rows that make Django regard a migration as applied."""
        migration = self.disk_migrations.get(key)
        if migration is None or not migration.replaces:
            return {key}
        replaced = to_set(migration.replaces)
        # Some projects reset their history with a migration that lists itself in `replaces`.
        return (replaced & {key}).union(*map(self.records, replaced - {key}))

    def plan(self, targets: list[Any], *, clean_start: bool = False) -> list[tuple[Any, bool]]:
        """Return the migrations that `migrate` would run, and whether each would run backward."""
        executor = MigrationExecutor.__new__(MigrationExecutor)
        executor.loader = self
        return executor.migration_plan(targets, clean_start=clean_start)

    @cached_property
    def in_order(self) -> list[Migration]:
        """All migrations, in the order in which `migrate` applies them."""
        return [item for item, _ in self.plan(self.graph.leaf_nodes(), clean_start=True)]

    def state_of(self, keys: Iterable[Key]) -> ProjectState:
        """Return the models that the given migrations define."""
        selected = set(keys)
        state = ProjectState(real_apps=self.unmigrated_apps)
        for migration in self.in_order:
            if key_of(migration) in selected:
                migration.mutate_state(state, preserve=False)
        return state
