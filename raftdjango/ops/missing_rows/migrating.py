"""Gives an earlier database the migrations that the cluster has had since.

Only the migrations know that a column was renamed, or that euros have become cents.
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
from raftdjango.ops.missing_rows.migration_effects import Effect, ObservedDatabase, by_hand
from raftdjango.shards.current import using_shard

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from django.db.backends.base.base import BaseDatabaseWrapper


def migrate_file(alias: str, path: Path, confirm: Callable[[list[str]], None]) -> list[Effect]:
    """Migrate the ordinary database at `path`, and return what each migration has done to it.

    `confirm` gets the names of the migrations before any of them runs, and may raise.
    """
    now = _applied_ms(connections[alias])
    with _standing_in(alias, path) as connection:
        then = _applied_ms(connection)
        # One that the cluster had at a later time than the file was unapplied, and applied again.
        unclear = {key for key in then if key not in now or now[key] > then[key]}
        if not unclear and then.keys() == now.keys():
            return []
        executor = MigrationExecutor(connection)
        graph, replacements = executor.loader.graph, executor.loader.replacements
        known = {*graph.nodes, *replacements}
        known.update(key for squashed in replacements.values() for key in squashed.replaces)
        if unclear := unclear | (now.keys() - then.keys() - known):
            raise _refusal(
                gettext("These migrations were unapplied since, or are not in the code: %(names)s")
                % {"names": ", ".join(map(".".join, sorted(unclear)))}
            )
        targets = sorted(key for key in now.keys() - then.keys() if key in graph.nodes)
        plan = [(each, back) for each, back in executor.migration_plan(targets) if not back]
        if not plan:
            return []
        confirm([str(migration) for migration, _ in plan])
        for migration, _ in plan:
            # Squashing drops the operations that are marked as elidable.
            is_opaque = bool(migration.replaces) or type(migration).apply is not Migration.apply
            applied_ms = now.get((migration.app_label, migration.name), max(now.values()))
            connection.observe(migration, Effect(str(migration), applied_ms, is_opaque))
        try:
            executor.migrate(targets, plan)
        except Exception as error:
            raise _refusal(
                gettext("A migration has failed on the earlier database: %(error)s")
                % {"error": f"{type(error).__name__}: {error}".rstrip(".")}
            ) from error
        return connection.effects


def _applied_ms(connection: BaseDatabaseWrapper) -> dict[tuple[str, str], int]:
    """Return the time at which a database had each of its migrations."""
    rows: Any = MigrationRecorder(connection).applied_migrations()
    return {key: int(row.applied.timestamp() * 1000) for key, row in rows.items()}


def _refusal(reason: str) -> OperationAborted:
    return OperationAborted(
        gettext("%(why)s. Nothing was changed. %(advice)s") % {"why": reason, "advice": by_hand()}
    )


@contextmanager
def _standing_in(alias: str, path: Path) -> Iterator[ObservedDatabase]:
    """Let the alias mean the file in this thread, and keep it away from all other databases.

    Under an alias of its own, the file would be passed over by routers, and a data migration that
    ignores `schema_editor.connection.alias` would run on the cluster a second time.
    """

    def refuse(*_: Any) -> None:
        raise RuntimeError(gettext("it uses another database"))

    live = connections[alias]
    engine = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path), "OPTIONS": {}}
    stand_in = ObservedDatabase({**live.settings_dict, **engine}, alias)
    with using_shard(alias if is_shard(alias) else None), ExitStack() as stack:
        for other in connections.all():
            stack.enter_context(other.execute_wrapper(refuse))
        if apps.is_installed("django.contrib.contenttypes"):
            types: Any = apps.get_model("contenttypes.ContentType")
            types.objects.clear_cache()
            stack.callback(types.objects.clear_cache)
        stack.callback(connections.__setitem__, alias, live)
        stack.callback(stand_in.close)
        connections[alias] = stand_in
        yield stand_in
