"""Find the `migrate` commands that reverse a given set of migrations, and nothing else.

`migrate APP TARGET` reverses everything after the target, which can be too much if the app's
history has branches. Each command is therefore simulated with Django's own planner.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .history import MigrationHistory, key_of
from .reports import MigrationProblem, format_keys

if TYPE_CHECKING:
    from .reports import Key


def find_commands(
    history: MigrationHistory, rows: set[Key], keys: list[Key], alias: str
) -> tuple[list[list[str]], list[Key]]:
    """Return the commands, and the order in which they reverse the migrations.

    `keys` lists nodes of `history`, latest first. `rows` has the rows of `django_migrations`.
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
