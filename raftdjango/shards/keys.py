"""Look up the shard for a shard key, and assign new keys to shards.

An assignment never changes once it has been recorded, so a row found by a local read is correct no
matter how far this machine lags behind. If no row is found, the local database may simply be stale,
so the lookup is repeated as a linearizable read before the key is assigned. If several processes
assign the same key concurrently, the primary key constraint ensures that only one insert succeeds.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from enum import Enum
from typing import Any
from uuid import UUID

from asgiref.sync import sync_to_async
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import IntegrityError, connections, router, transaction
from django.db.models import Count, QuerySet

from raftdjango.consistency import linearizable, local
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.shards import current
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE, all_shards, is_sharded, sharded_apps
from raftdjango.shards.router import APP_LABEL, ShardRouter
from raftdjango.utils.advice import command

KEY_LENGTH_MAX = 255
SETUP_HINT = (
    'To use shards, add the result of shard_databases() to DATABASES, add "raftdjango.shards" to '
    'INSTALLED_APPS, and list "raftdjango.shards.ShardRouter" first in DATABASE_ROUTERS.'
)


class UnknownShardKey(LookupError):
    """Raised by `shard(key, create=False)` if the key has not been assigned to a shard."""


class shard:  # noqa: N801 - Context managers are conventionally named in lowercase.
    """Context manager that activates the shard for a shard key and returns the shard's alias.

    It supports both `with` and `async with`. An unknown key is assigned to a shard, unless `create`
    is false, in which case `UnknownShardKey` is raised.
    """

    def __init__(self, key: str | int | UUID, *, create: bool = True) -> None:
        self._key = _normalize_key(key)
        self._create = create

    def __enter__(self) -> str:
        alias = _resolve_shard(self._key, create=self._create)
        current.enter(alias, self, sys._getframe(1))
        return alias

    def __exit__(self, *exception: object) -> None:
        current.leave(self)

    async def __aenter__(self) -> str:
        alias = await sync_to_async(_resolve_shard)(self._key, create=self._create)
        current.enter(alias, self)
        return alias

    async def __aexit__(self, *exception: object) -> None:
        current.leave(self)


def is_set_up() -> bool:
    """Return whether the shard key database, the shards app and the router are all configured."""
    return (
        KEYS_ALIAS in connections
        and APP_LABEL in apps.app_configs
        and bool(router.routers)
        and isinstance(router.routers[0], ShardRouter)
    )


def _normalize_key(key: object) -> str:
    """Convert a shard key to its stored string form, so that `42` and `"42"` are the same key."""
    if isinstance(key, bool) or not isinstance(key, str | int | UUID):
        raise TypeError(
            f"A shard key must be a str, int or UUID (for example, tenant.pk), not {key!r}."
        )
    # Use the value of an enum member because `str()` may return the member's name.
    text = str(key.value if isinstance(key, Enum) else key)
    if not 0 < len(text) <= KEY_LENGTH_MAX:
        raise ValueError(
            f"A shard key must be 1 to {KEY_LENGTH_MAX} characters long (got {len(text):,})."
        )
    return text


def _assignments() -> QuerySet[Any]:
    # Look up the model lazily because the system checks import this module even if the shards app
    # is not installed.
    return QuerySet(apps.get_model(APP_LABEL, "ShardKey"), using=KEYS_ALIAS)


def _assigned_shard(key: str) -> str | None:
    # Use raw SQL because this runs on every request, and the ORM's overhead would exceed the cost
    # of the query itself.
    sql = f'SELECT "database" FROM {KEYS_TABLE} WHERE "key" = %s'  # noqa: S608
    with connections[KEYS_ALIAS].cursor() as cursor:
        cursor.execute(sql, [key])
        rows = cursor.fetchall()
        return str(rows[0][0]) if rows else None


def _resolve_shard(key: str, *, create: bool) -> str:
    """Return the alias of a key's shard. If `create` is true, assign unknown keys to a shard."""
    if not is_set_up():
        raise ImproperlyConfigured(SETUP_HINT)
    blocks = connections[KEYS_ALIAS].atomic_blocks
    if any(not getattr(block, "_from_testcase", False) for block in blocks):
        raise transaction.TransactionManagementError(
            f"shard() cannot be used inside an atomic() block on database {KEYS_ALIAS!r} because "
            "a rollback could undo the key's shard assignment. Enter shard() outside the block."
        )
    with local(KEYS_ALIAS):
        alias = _assigned_shard(key)
    while alias is None:
        with linearizable(KEYS_ALIAS):
            alias = _assigned_shard(key)
        if alias is None:
            if not create:
                raise UnknownShardKey(f"The shard key {key!r} has not been assigned to a shard.")
            # If another process assigns the key first, the next iteration reads that assignment.
            with suppress(IntegrityError, TransactionConflict):
                alias = _assignments().create(key=key, database=_least_used_shard()).database
    return current.ensure_configured(alias)


def _least_used_shard() -> str:
    """Return the alias of the migrated shard that has the fewest keys."""
    key_counts = dict(_assignments().values_list("database").annotate(Count("key")))
    tables = {model._meta.db_table for model in apps.get_models() if is_sharded(model)}
    for alias in sorted(all_shards(), key=lambda alias: key_counts.get(alias, 0)):
        # Skip unavailable shards. The raftnode may not be serving a newly added shard yet.
        with suppress(ClusterUnavailable), local(alias):
            has_tables = tables.intersection(connections[alias].introspection.table_names())
            if has_tables and (alias in key_counts or not _is_partially_migrated(alias)):
                return alias
    raise ImproperlyConfigured(
        f"No shard has been migrated on this machine yet. Run: {command('manage', 'migrate')}"
    )


def _is_partially_migrated(alias: str) -> bool:
    """Return whether a shard has applied some migrations but still has others pending.

    A new shard must not receive keys until it is fully migrated. Otherwise, old data migrations
    would run against rows written by the current code.
    """
    from django.db.migrations.executor import MigrationExecutor  # This import is slow.

    executor = MigrationExecutor(connections[alias])
    targets = [
        (app_label, name)
        for app_label, name in executor.loader.graph.leaf_nodes()
        if app_label in sharded_apps()
    ]
    # A shard with no applied migrations counts as ready because tests may create its tables
    # without running migrations.
    return bool(executor.loader.applied_migrations and executor.migration_plan(targets))
