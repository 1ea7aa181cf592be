"""Analyze the migrations that `migrate` would apply.

The running code is assumed to use all tables and columns that the applied migrations define.
"""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import settings
from django.utils.functional import cached_property

from .databases import (
    catch_up,
    migrated_aliases,
    read_states,
)
from .gaps import ModelCheck
from .history import (
    MigrationHistory,
    key_of,
    load_files,
    read_catalog,
)
from .losses import find_sql_drops, list_creations
from .reports import to_set
from .schema import managed_tables, tables_of
from .steps import Effects, new_step

if TYPE_CHECKING:
    from collections.abc import Iterable

    from django.db.migrations.loader import MigrationLoader
    from django.db.migrations.state import ProjectState

    from .reports import (
        Creations,
        DatabaseState,
        Gap,
        Key,
        PendingReport,
        Step,
        Tables,
    )


def read_and_analyze(listed: list[str], served_groups: list[str] | None) -> PendingReport:
    """Analyze the current state of the databases that the given `MIGRATE` setting covers."""
    aliases = migrated_aliases(listed)
    for alias in aliases:
        catch_up(alias, served_groups)
    return analyze(read_states(aliases, managed_tables()))


def analyze(databases: dict[str, DatabaseState]) -> PendingReport:
    """Compare the project's migrations and models with the given databases, without a query."""
    files = load_files()
    report: PendingReport = {
        "catalog": read_catalog(files),
        "databases": databases,
        "tables": tables_of(apps),
        "steps": [],
        "gaps": [],
        "creations": {},
    }
    pending_after = cache(partial(Pending, files))
    for alias, database in databases.items():
        pending = pending_after(frozenset(to_set(database["applied"])))
        report["steps"] += pending.steps(alias)
        check = ModelCheck(alias, database, pending.migrations, pending.before, pending.after)
        report["gaps"] += check.find_gaps()
        report["gaps"] += check.find_rejected_inserts()
        report["creations"][alias] = pending.creations(alias, database["tables"])
    return report


def find_gaps(databases: dict[str, DatabaseState]) -> list[Gap]:
    """Return the project's gaps in those of the given databases that it has."""
    own = {alias: state for alias, state in databases.items() if alias in settings.DATABASES}
    return analyze(own)["gaps"]


class Pending:
    """The unapplied migrations of the databases that have the given rows."""

    def __init__(self, files: MigrationLoader, rows: Iterable[Key]) -> None:
        self._history = MigrationHistory(files, rows)
        applied = self._history.applied_migrations
        self.migrations = [item for item in self._history.in_order if key_of(item) not in applied]

    @cached_property
    def before(self) -> ProjectState:
        """The historical models before the migrations."""
        return self._history.state_of(self._history.applied_migrations)

    @cached_property
    def after(self) -> ProjectState:
        """The historical models after the migrations."""
        return self._history.state_of(self._history.graph.nodes) if self.migrations else self.before

    @cached_property
    def _effects(self) -> Effects:
        return Effects(self.migrations, self.before, tables_of(self.before.apps))

    def creations(self, alias: str, existing: Tables) -> Creations:
        """Return what the migrations create in a database that has the given tables."""
        # An empty database has nothing to lose, and examining all migrations would be slow.
        migrations = self.migrations if self._history.rows else []
        return list_creations(
            [effect for item in migrations for effect in self._effects.of(item, alias)], existing
        )

    def steps(self, alias: str) -> list[Step]:
        """Return the steps for one database. Raise `MigrationProblem` if `migrate` would fail."""
        self._history.check(alias)
        existing_apps = {app for app, _ in self._history.rows}
        steps = []
        for migration in self.migrations:
            step = new_step(self._history, migration, alias)
            if existing_apps:  # No code can be using an empty database.
                step["hazard"] = self._effects.hazard(migration, alias)
            if migration.app_label in existing_apps:
                effects = self._effects.of(migration, alias)
                step["drops"] = [effect.drops for effect in effects if effect.drops]
                step["drops"] += find_sql_drops(effects)
            steps.append(step)
        return steps
