"""Brings a copy of a backup up to date by applying the cluster's newer migrations.

Comparing the two schemas is not enough. For example, only the migrations record that a column was
renamed or that amounts were converted from euros to cents.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import connections
from django.db.migrations import Migration
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder
from django.utils.translation import gettext

from raftdjango.conf import is_shard
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.migration_effects import (
    Effect,
    ObservedDatabase,
    manual_migration_advice,
)
from raftdjango.shards.current import using_shard
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from django.db.backends.base.base import BaseDatabaseWrapper

    MigrationTimes = dict[tuple[str, str], int]
    """Maps the app label and name of each applied migration to the time when it was applied."""


def migrate_file(alias: str, path: Path, confirm: Callable[[list[str]], None]) -> list[Effect]:
    """Migrate the ordinary SQLite database at `path`, and return the effect of each migration.

    `confirm` is called with the names of the migrations before any of them runs. The callback can
    raise an exception to cancel the restore.
    """
    cluster_times = _applied_times_ms(connections[alias])
    with _redirect_alias(alias, path) as connection:
        file_times = _applied_times_ms(connection)
        unapplied = _unapplied_migrations(file_times, cluster_times)
        if not unapplied and file_times.keys() == cluster_times.keys():
            return []
        executor = MigrationExecutor(connection)
        pending = cluster_times.keys() - file_times.keys()
        unusable = unapplied | (pending - _known_migrations(executor))
        if unusable:
            raise _migration_error(
                gettext(
                    "The following migrations have been unapplied since the backup or restore "
                    "point, or are missing from the project's code: %(names)s."
                )
                % {"names": ", ".join(map(".".join, sorted(unusable)))}
            )
        targets = sorted(key for key in pending if key in executor.loader.graph.nodes)
        plan = [
            (migration, backwards)
            for migration, backwards in executor.migration_plan(targets)
            if not backwards
        ]
        _check_nothing_is_skipped(executor, pending, plan)
        if not plan:
            return []
        _confirm_and_observe(connection, plan, cluster_times, confirm)
        try:
            executor.migrate(targets, plan)
        except Exception as error:
            raise _migration_error(
                gettext("A migration failed on the copy of the earlier database: %(error)s.")
                % {"error": f"{type(error).__name__}: {error}".rstrip(".")}
            ) from error
        return connection.effects


def _applied_times_ms(connection: BaseDatabaseWrapper) -> MigrationTimes:
    """Return the time at which each migration was applied to a database."""
    rows: Any = MigrationRecorder(connection).applied_migrations()
    return {key: int(row.applied.timestamp() * 1000) for key, row in rows.items()}


def _unapplied_migrations(
    file_times: MigrationTimes, cluster_times: MigrationTimes
) -> set[tuple[str, str]]:
    """Return the file's migrations that have since been unapplied on the cluster.

    If a migration has a later timestamp on the cluster, it was unapplied and then applied again.
    """
    return {
        key
        for key in file_times
        if key not in cluster_times or cluster_times[key] > file_times[key]
    }


def _known_migrations(executor: MigrationExecutor) -> set[tuple[str, str]]:
    """Return the project's migrations, including those replaced by squashed migrations."""
    replacements = executor.loader.replacements
    known = {*executor.loader.graph.nodes, *replacements}
    for squashed in replacements.values():
        known.update(squashed.replaces)
    return known


def _check_nothing_is_skipped(
    executor: MigrationExecutor,
    pending: set[tuple[str, str]],
    plan: Sequence[tuple[Migration, bool]],
) -> None:
    """Raise `OperationAborted` unless the plan includes or replaces every pending migration.

    A replaced migration is skipped if the cluster has not recorded the squashed migration yet. It
    is also skipped if its file was deleted and the copy has only some of the replaced migrations.
    """
    squashed = executor.loader.replacements
    covered: set[tuple[str, str]] = set()
    keys = {(migration.app_label, migration.name) for migration, _ in plan}
    while keys:  # A squashed migration can replace other squashed migrations.
        covered |= keys
        keys = {old for key in keys & squashed.keys() for old in squashed[key].replaces} - covered
    if skipped := pending - covered - squashed.keys():
        raise OperationAborted(
            gettext(
                "Nothing was changed, because the following migrations have been squashed and "
                "cannot be applied to the earlier database: %(names)s. Run '%(migrate)s' "
                "and try again. If this error remains, add the deleted files of the replaced "
                "migrations back to the project."
            )
            % {
                "names": ", ".join(map(".".join, sorted(skipped))),
                "migrate": command("manage", "migrate"),
            }
        )


def _confirm_and_observe(
    connection: ObservedDatabase,
    plan: Sequence[tuple[Migration, bool]],
    cluster_times: MigrationTimes,
    confirm: Callable[[list[str]], None],
) -> None:
    """Ask for confirmation, and then instrument the migrations to record their effects."""
    confirm([str(migration) for migration, _ in plan])
    for migration, _ in plan:
        # Squashing removes elidable operations, and a custom `apply()` can run arbitrary code.
        is_opaque = bool(migration.replaces) or type(migration).apply is not Migration.apply
        key = migration.app_label, migration.name
        applied_ms = cluster_times.get(key, max(cluster_times.values()))
        connection.observe(migration, Effect(str(migration), applied_ms, is_opaque))


def _migration_error(reason: str) -> OperationAborted:
    return OperationAborted(
        gettext("%(reason)s Nothing was changed. %(advice)s")
        % {"reason": reason, "advice": manual_migration_advice()}
    )


@contextmanager
def _redirect_alias(alias: str, path: Path) -> Iterator[ObservedDatabase]:
    """Point the alias at the file in the current thread, and block queries to all other databases.

    The file cannot be given a separate alias. Database routers would skip that alias, and a data
    migration that ignores `schema_editor.connection.alias` would run against the cluster a second
    time.
    """

    def block_query(*_: Any) -> None:
        raise RuntimeError(gettext("The migration tried to access another database."))

    cluster_connection = connections[alias]
    overrides = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path), "OPTIONS": {}}
    replacement = ObservedDatabase({**cluster_connection.settings_dict, **overrides}, alias)
    with using_shard(alias if is_shard(alias) else None), ExitStack() as stack:
        for other in connections.all():
            stack.enter_context(other.execute_wrapper(block_query))
        if apps.is_installed("django.contrib.contenttypes"):
            content_type_model: Any = apps.get_model("contenttypes.ContentType")
            content_type_model.objects.clear_cache()
            stack.callback(content_type_model.objects.clear_cache)
        stack.callback(connections.__setitem__, alias, cluster_connection)
        stack.callback(replacement.close)
        connections[alias] = replacement
        yield replacement
