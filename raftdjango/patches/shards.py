"""Patches the places where Django, without asking the routers, takes related rows to be together.

Content types stay in one table for the whole site, so an id means the same model in every shard.
"""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any

from django.db import router

from raftdjango.conf import is_shard
from raftdjango.shards.databases import crosses, is_sharded

if TYPE_CHECKING:
    from collections.abc import Callable


def _patch(patch: Callable[..., Any]) -> Callable[[Any], Any]:
    """Turn a function that gets the original as its first argument into a wrapper of it."""
    return lambda original: wraps(original)(
        lambda *args, **kwargs: patch(original, *args, **kwargs)
    )


@_patch
def db_manager(original: Any, manager: Any, using: str | None = None, hints: Any = None) -> Any:
    """Django looks for content types and natural keys in the database of the row that has them."""
    if using and is_shard(using):
        is_there = router.allow_migrate_model(using, manager.model._meta.concrete_model)
        using = using if is_there else None
    return original(manager, using, hints)


@_patch
def get_object_for_this_type(
    original: Any, content_type: Any, /, using: str | None = None, **lookups: Any
) -> Any:
    """A `GenericForeignKey` looks for its object in the database of its own row."""
    model = content_type.model_class()
    if using and model and is_sharded(model) != is_shard(using):
        using = None
    return original(content_type, using, **lookups)


@_patch
def select_related_descend(original: Any, field: Any, *args: Any, **kwargs: Any) -> bool:
    """The admin's lists call `select_related()` unasked. A row that is left out is fetched later."""
    return bool(original(field, *args, **kwargs)) and not (field.concrete and crosses(field))


@_patch
def rename_content_type(original: Any, operation: Any, app_label: str, *args: Any) -> None:
    """Django renames a content type only where the renamed model is, and so in no database."""
    original(operation, "contenttypes", *args)
