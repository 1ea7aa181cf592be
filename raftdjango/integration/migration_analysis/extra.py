"""Analyze the extra migrations: those that are applied, but missing from the code to be deployed.

This module runs in a retained release that has their files. The code to be deployed is the "old
code" of `tolerance.py` here, and is called the target. An extra migration must be reversed if:

* The target does not tolerate it.
* Its app also has pending migrations. SQLite would rebuild tables from the target's historical
  models, and silently drop the extra columns while their migration remained recorded as applied.
* It depends on a migration that is reversed.
* It is reversed in another database, so that all databases keep the same history.

If the target does not have the app at all, only the foreign keys that the app leaves behind matter.
"""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING, Any

from . import losses
from .history import MigrationHistory, key_of, load_files
from .reports import (
    MigrationProblem,
    format_keys,
    to_json,
    to_set,
)
from .schema import (
    column_label,
    columns_of,
    is_migrated,
    table_label,
)
from .steps import Effects, database_operations, new_step
from .tolerance import fields_of, foreign_key_hazard

if TYPE_CHECKING:
    from django.db.migrations import Migration
    from django.db.migrations.loader import MigrationLoader

    from .reports import Column, ExtraReport, Key, Keys, PendingReport, Step, Tables

DIVERGED = "The code has other migrations for this app, which could undo this migration's changes."
DEPENDENT = "The migration depends on another migration that must be reversed."


def analyze(target: PendingReport, extra: dict[str, Keys], kept: dict[str, Keys]) -> ExtraReport:
    """Decide which extra migrations to reverse. The operator has accepted those in `kept`."""
    comparison_of = cache(partial(_Comparison, load_files(), target["tables"]))
    databases = []
    reasons: dict[Key, str] = {}
    for alias in reversed(extra):
        rows = frozenset(to_set(target["databases"][alias]["applied"]))
        database = _Database(alias, comparison_of(rows, frozenset(to_set(extra[alias]))), target)
        reasons.update(database.find_reasons(to_set(kept.get(alias, []))))
        databases.append(database)
    report = _empty_report()
    for database in databases:
        database.add_to(report, reasons)
    return report


def failure_report(extra: dict[str, Keys], problem: str) -> ExtraReport:
    """Return the report for extra migrations whose analysis has failed."""
    report = _empty_report()
    report["problem"] = problem
    report["steps"] = [
        {
            "alias": alias,
            "app": app,
            "name": name,
            "is_backward": True,
            "hazard": "The migration could not be analyzed.",
            "is_atomic": False,
            "records": [[app, name]],
            "drops": [],
        }
        for alias, keys in extra.items()
        for app, name in reversed(keys)
    ]
    return report


def _empty_report() -> ExtraReport:
    return {
        "steps": [],
        "commands": [],
        "problem": None,
        "restored": {},
        "tolerated": [],
        "losses": [],
        "is_recreated": False,
    }


def _history_for(
    files: MigrationLoader, rows: frozenset[Key], extra: frozenset[Key]
) -> MigrationHistory:
    """Return a graph in which no squashed migration is only partly applied or only partly extra."""
    current = MigrationHistory(files, rows)
    # Django uses the replaced migrations if it finds some of their rows, but not all.
    return MigrationHistory(files, rows - extra.difference(current.graph.nodes))


class _Comparison:
    """The part of the analysis that is the same for all databases with the same rows."""

    def __init__(
        self, files: MigrationLoader, tables: Tables, rows: frozenset[Key], extra: frozenset[Key]
    ) -> None:
        history = _history_for(files, rows, extra)
        self.history = history
        self.rows = rows
        self.applied = {key for key in history.graph.nodes if history.records(key) <= rows}
        self.extra = {key for key in self.applied if history.records(key) <= extra}
        later = history.with_dependents(self.extra) & self.applied
        self.migrations = [item for item in history.in_order if key_of(item) in later]
        self.state_of = cache(history.state_of)
        self.current = history.state_of(self.applied)
        self.effects = Effects(self.migrations, history.state_of(self.applied - later), tables)


class _Database:
    """The extra migrations of one database."""

    def __init__(self, alias: str, comparison: _Comparison, target: PendingReport) -> None:
        self._alias = alias
        self._comparison = comparison
        self._history = comparison.history
        self._target = target
        self._state = target["databases"][alias]
        self._pending_apps = {step["app"] for step in target["steps"] if step["alias"] == alias}

    def find_reasons(self, kept: set[Key]) -> dict[Key, str]:
        """Return the migrations that cannot stay, each with the reason."""
        return {
            key: reason
            for key in self._comparison.extra
            if not self._history.records(key) <= kept and (reason := self._reason(key))
        }

    def _reason(self, key: Key) -> str | None:
        app = key[0]
        if app not in self._target["catalog"]["apps"]:
            return self._removed_app_hazard(app)
        if app in self._pending_apps:
            return DIVERGED
        return self._comparison.effects.hazard(self._history.graph.nodes[key], self._alias)

    def _removed_app_hazard(self, app: str) -> str | None:
        fields = [
            field
            for model in self._comparison.current.apps.get_models()
            if model._meta.app_label == app and is_migrated(model, self._alias)
            for field in fields_of(model)
        ]
        return foreign_key_hazard(fields, self._target["tables"])

    def add_to(self, report: ExtraReport, reasons: dict[Key, str]) -> None:
        """Add the steps that reverse the given migrations and their dependents to a report."""
        comparison = self._comparison
        selected = self._history.with_dependents(comparison.extra.intersection(reasons))
        report["tolerated"] += to_json(comparison.extra - selected)
        keys = [key for key in map(key_of, reversed(comparison.migrations)) if key in selected]
        if not keys:
            return
        self._note_losses(keys, self._compare_columns(keys, report), report)
        try:
            self._check_history(keys)
            for key in keys:
                self._check_is_reversible(self._history.graph.nodes[key])
            commands, keys = find_commands(self._history, set(comparison.rows), keys, self._alias)
            report["commands"] += commands
        except MigrationProblem as problem:
            report["problem"] = str(problem)
        report["steps"] += [self._step(key, reasons.get(key, DEPENDENT)) for key in keys]

    def _step(self, key: Key, reason: str) -> Step:
        migration = self._history.graph.nodes[key]
        effects = self._comparison.effects.of(migration, self._alias)
        step = new_step(self._history, migration, self._alias)
        step["is_backward"] = True
        step["hazard"] = reason
        step["drops"] = [effect.creates for effect in effects if effect.creates]
        return step

    def _check_history(self, keys: list[Key]) -> None:
        history = self._history
        MigrationHistory(history.files, self._comparison.rows).check(self._alias)
        if needed := set(keys) - self._comparison.extra:
            raise MigrationProblem(
                f"The reversal would include {format_keys(needed)}, which the code still has."
            )
        records = set().union(*map(history.records, keys))
        known = set(history.disk_migrations).union(*map(history.records, history.disk_migrations))
        known |= to_set(key for key, _ in self._target["catalog"]["squashes"])
        reversed_apps = set()
        for app, name in self._state["applied"]:
            if (app, name) in records:
                reversed_apps.add(app)
            elif app in reversed_apps and (app, name) not in known:
                raise MigrationProblem(
                    f"The database {self._alias!r} also has the later migration {app}.{name}, "
                    "which is missing from the release that would reverse the others."
                )

    def _compare_columns(self, keys: list[Key], report: ExtraReport) -> dict[Column, str]:
        """Note the columns that the historical models regain, and return those that they lose."""
        comparison = self._comparison
        remaining = comparison.state_of(frozenset(comparison.applied.difference(keys)))
        before = columns_of(comparison.current.apps, self._alias)
        after = columns_of(remaining.apps, self._alias)
        report["restored"][self._alias] = to_json(after.keys() - before.keys())
        tables = {table for table, _ in after}
        return {
            (table.lower(), column.lower()): (
                column_label(field) if table in tables else table_label(field.model)
            )
            for (table, column), field in before.items()
            if (table, column) not in after
        }

    def _note_losses(
        self, keys: list[Key], dropped: dict[Column, str], report: ExtraReport
    ) -> None:
        effects = [
            effect
            for key in reversed(keys)
            for effect in self._comparison.effects.of(self._history.graph.nodes[key], self._alias)
        ]
        creations = self._target["creations"][self._alias]
        created = to_set(creations["columns"])
        # A pending migration may go on to rename or copy a column that it has created.
        needed = created | {
            (table.lower(), column.lower())
            for table, columns in self._target["tables"].items()
            for column in columns
        }
        dropped = dropped | losses.find_dropped_columns(effects)
        report["losses"] += [label for column, label in dropped.items() if column in needed]
        report["losses"] += losses.find_other_losses(effects, needed, creations)
        report["is_recreated"] |= not created.isdisjoint(dropped)

    def _check_is_reversible(self, migration: Migration) -> None:
        for operation in database_operations(migration.operations):
            if not operation.reversible:
                raise MigrationProblem(
                    f"The migration {migration} cannot be reversed, because its "
                    f"{type(operation).__name__} operation is irreversible."
                )
        for effect in self._comparison.effects.of(migration, self._alias):
            if effect.dropped_field and not self._can_recreate(effect.dropped_field):
                raise MigrationProblem(
                    f"The migration {migration} cannot be reversed, because the required field "
                    f"{effect.dropped_field} has no default for the existing rows."
                )

    def _can_recreate(self, field: Any) -> bool:
        if field.model._meta.db_table not in self._state["tables_with_rows"]:
            return True
        return field.many_to_many or field.null or field.db_returning or _has_initial_value(field)


def _has_initial_value(field: Any) -> bool:
    """Return whether Django has a value for the existing rows when it adds a required column."""
    is_timestamp = getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)
    is_optional_text = field.blank and field.empty_strings_allowed
    return bool(field.has_default() or field.has_db_default() or is_timestamp or is_optional_text)


def find_commands(
    history: MigrationHistory, rows: set[Key], keys: list[Key], alias: str
) -> tuple[list[list[str]], list[Key]]:
    """Return the commands, and the order in which they reverse the migrations.

    `keys` lists nodes of `history`, latest first. `rows` has the rows of `django_migrations`.

    `migrate APP TARGET` reverses everything after the target, which can be too much if the app's
    history has branches. Each command is therefore simulated with Django's own planner.
    """
    commands = []
    order: list[Key] = []
    while remaining := [key for key in keys if key not in order]:
        app = remaining[0][0]
        plans = {
            name: _simulate(history, rows, remaining, (app, name))
            for name in _targets(history, remaining, app)
        }
        target = max(plans, key=lambda name: len(plans[name]))
        if not plans[target]:
            raise MigrationProblem(
                f"No 'migrate' command reverses {format_keys(remaining[:1])} without affecting "
                "other migrations. This can happen after branches were merged or squashed."
            )
        commands.append(["migrate", app, target or "zero", f"--database={alias}", "--no-input"])
        order += plans[target]
        rows = rows.difference(plans[target], *map(history.records, plans[target]))
    return commands, order


def _targets(history: MigrationHistory, remaining: list[Key], app: str) -> list[str | None]:
    files = {name: item for (label, name), item in history.disk_migrations.items() if label == app}
    parents = set().union(*map(history.parents, remaining))
    names = [name for name in sorted(files) if (app, name) in parents or files[name].replaces]
    return [*(name for name in names if _is_unambiguous(name, list(files))), None]


def _is_unambiguous(name: str, names: list[str]) -> bool:
    # `migrate` treats its argument as a prefix, even if a migration has exactly that name.
    return sum(other.startswith(name) for other in names) == 1


def _simulate(
    history: MigrationHistory, rows: set[Key], remaining: list[Key], target: tuple[str, str | None]
) -> list[Key]:
    """Return the migrations that a command reverses, or an empty list if it is unsuitable."""
    current = MigrationHistory(history.files, rows)
    if target[1] is not None and target not in current.applied_migrations:
        return []
    keys = [key_of(migration) for migration, _ in current.plan([target])]
    if not set(keys) <= set(remaining):
        return []
    # If the target was replaced by a squashed migration, Django overlooks the later migrations.
    skipped = history.with_dependents(keys).intersection(remaining).difference(keys)
    return [] if skipped else keys
