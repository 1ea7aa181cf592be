"""Patches the places where Django, without asking the routers, takes related rows to be together.

Only projects with shards get these patches. Content types stay in one table for the whole site, so
an id means the same model in every shard.
"""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import router
from django.db.models.manager import BaseManager
from django.db.models.sql import compiler

from raftdjango.conf import is_shard
from raftdjango.shards.databases import crosses, is_sharded

if TYPE_CHECKING:
    from collections.abc import Callable


def patch_django() -> None:
    """Apply all patches."""
    _wrap(BaseManager, "db_manager", _db_manager)
    _wrap(compiler, "select_related_descend", _select_related_descend)
    if apps.is_installed("django.contrib.contenttypes"):
        from django.contrib.contenttypes.management import RenameContentType
        from django.contrib.contenttypes.models import ContentType

        _wrap(ContentType, "get_object_for_this_type", _get_object_for_this_type)
        _wrap(RenameContentType, "database_forwards", _rename_content_type)
        _wrap(RenameContentType, "database_backwards", _rename_content_type)


def _wrap(owner: Any, name: str, patch: Callable[..., Any]) -> None:
    """Replace a function by a patch, which gets the original as its first argument."""
    original = getattr(owner, name)
    setattr(owner, name, wraps(original)(lambda *args, **kwargs: patch(original, *args, **kwargs)))


def _db_manager(original: Any, manager: Any, using: str | None = None, hints: Any = None) -> Any:
    """Django looks for content types and natural keys in the database of the row that has them."""
    if using and is_shard(using):
        is_there = router.allow_migrate_model(using, manager.model._meta.concrete_model)
        using = using if is_there else None
    return original(manager, using, hints)


def _get_object_for_this_type(
    original: Any, content_type: Any, /, using: str | None = None, **lookups: Any
) -> Any:
    """A `GenericForeignKey` looks for its object in the database of its own row."""
    model = content_type.model_class()
    if using and model and is_sharded(model) != is_shard(using):
        using = None
    return original(content_type, using, **lookups)


def _select_related_descend(original: Any, field: Any, *args: Any, **kwargs: Any) -> bool:
    """The admin's lists call `select_related()` unasked. A row that is left out is fetched later."""
    return bool(original(field, *args, **kwargs)) and not (field.concrete and crosses(field))


def _rename_content_type(original: Any, operation: Any, app_label: str, *args: Any) -> None:
    """Django renames a content type only where the renamed model is, and so in no database."""
    original(operation, "contenttypes", *args)
