"""Patches for Django code that bypasses routers and assumes that related rows share a database.

Content types are stored in a single table for the whole site, so a content type id refers to the
same model in every shard.
"""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any

from django.db import router

from raftdjango.conf import is_shard
from raftdjango.shards.databases import crosses_shard_boundary, is_sharded

if TYPE_CHECKING:
    from collections.abc import Callable


def _as_wrapper(patch: Callable[..., Any]) -> Callable[[Any], Any]:
    """Convert `patch(original, *args, **kwargs)` into a decorator for the original function."""

    def decorator(original: Any) -> Any:
        @wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return patch(original, *args, **kwargs)

        return wrapper

    return decorator


@_as_wrapper
def db_manager(original: Any, manager: Any, using: str | None = None, hints: Any = None) -> Any:
    """Fall back to the routers if `using` is a shard that does not contain the manager's model.

    Django looks up content types and natural keys in the database of the row that refers to them.
    """
    if (
        using
        and is_shard(using)
        and not router.allow_migrate_model(using, manager.model._meta.concrete_model)
    ):
        using = None
    return original(manager, using, hints)


@_as_wrapper
def get_object_for_this_type(
    original: Any, content_type: Any, /, using: str | None = None, **lookups: Any
) -> Any:
    """Fall back to the routers if a generic relation links a sharded and an unsharded model.

    `GenericForeignKey` looks up the related object in the database of the row that refers to it.
    """
    model = content_type.model_class()
    if using and model and is_sharded(model) != is_shard(using):
        using = None
    return original(content_type, using, **lookups)


@_as_wrapper
def select_related_descend(original: Any, field: Any, *args: Any, **kwargs: Any) -> bool:
    """Prevent `select_related()` from joining sharded and unsharded tables.

    This is necessary because the admin's changelist calls `select_related()` automatically. The
    skipped objects are fetched with separate queries when they are accessed.
    """
    if not original(field, *args, **kwargs):
        return False
    return not (field.concrete and crosses_shard_boundary(field))


@_as_wrapper
def rename_content_type(original: Any, operation: Any, app_label: str, *args: Any) -> None:
    """Rename a model's content type in the database that contains the content types table.

    By default, Django renames it only in a database that also contains the renamed model, and no
    such database exists for a sharded model.
    """
    original(operation, "contenttypes", *args)
