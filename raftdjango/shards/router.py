"""Database router for sharded apps."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db import router

from raftdjango.conf import is_shard
from raftdjango.routers import ReplicatedRouter
from raftdjango.shards import current
from raftdjango.shards.databases import KEYS_ALIAS, is_sharded, sharded_apps

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.models import Model

APP_LABEL = "raftdjango_shards"
OUTBOX_LABEL = "raftdjango_celery"
"""Label of the app that provides the Celery outbox.

Each shard has its own outbox so that tasks can be committed atomically with the shard's data.
"""


class ShardRouter:
    """Database router that sends the models of sharded apps to the current shard.

    This router must be listed first in `DATABASE_ROUTERS`. Unsharded models are left to the routers
    that follow it.
    """

    def db_for_read(self, model: type[Model], **hints: Any) -> str | None:
        return _route(model, hints.get("instance"), router.db_for_read)

    def db_for_write(self, model: type[Model], **hints: Any) -> str | None:
        alias = _route(model, hints.get("instance"), router.db_for_write)
        # Reject objects from another shard. Otherwise, `Line.objects.create(order=order)` would
        # write to the current shard, where the order's primary key does not refer to that order.
        # Django calls this method when the order is assigned to the foreign key.
        if alias and is_shard(alias):
            current_alias = current.current_shard_or_none()
            if current_alias not in {None, alias}:
                raise ValueError(
                    f"This {hints['instance']._meta.label} belongs to {alias!r}, but the current "
                    f"shard is {current_alias!r}. To modify or reference the object, wrap the "
                    "code in `with shard(key):`, using the object's shard key."
                )
        return alias

    def allow_relation(self, obj1: Model, obj2: Model, **hints: Any) -> bool | None:
        """Allow relations within one shard and between sharded and unsharded models."""
        is_first_sharded = is_sharded(obj1._meta.model)
        is_second_sharded = is_sharded(obj2._meta.model)
        if is_first_sharded and is_second_sharded:
            return obj1._state.db == obj2._state.db
        return True if is_first_sharded or is_second_sharded else None

    def allow_migrate(
        self, db: str, app_label: str, model_name: str | None = None, **hints: Any
    ) -> bool | None:
        """Route migrations by app label, which also covers data migrations and deleted models."""
        if db == ReplicatedRouter.dumped_alias:
            return None
        if db == KEYS_ALIAS or app_label == APP_LABEL:
            return db == KEYS_ALIAS and app_label == APP_LABEL
        if is_shard(db):
            return app_label == OUTBOX_LABEL or app_label in sharded_apps()
        return False if app_label in sharded_apps() else None


def _route(
    model: type[Model], instance: Model | None, route_without_hints: Callable[[type[Model]], str]
) -> str | None:
    if model._meta.app_label == APP_LABEL:
        return KEYS_ALIAS
    instance_shard = None
    if instance is not None and is_sharded(instance._meta.model):
        instance_shard = instance._state.db
    if is_sharded(model):
        return instance_shard or current.require_shard(model._meta.label)
    if instance_shard:
        # If no router returns a database, Django falls back to the instance's database and would
        # look for `order.user` in the order's shard. Route again without the instance hint.
        return route_without_hints(model)
    return None
