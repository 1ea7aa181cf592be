"""Patches for Django code that bypasses routers and assumes that related rows share a database.

Content types are stored in a single table for the whole site, so a content type id refers to the
same model in every shard.

Django asks the routers only when it evaluates a queryset, and only about the outermost query. By
then, another shard may be current. Each query therefore records its *origin*, which is the shard
that it was built for, and raises an error if it would run in another shard. Running it in its
origin instead would be a guess, because a loop over shards may reuse a queryset on purpose. The
error is not a `ValueError`, which template filters such as `length` would swallow.
"""

from __future__ import annotations

from contextlib import nullcontext
from copy import copy
from functools import wraps
from typing import TYPE_CHECKING, Any

from django.db import router

from raftdjango.conf import is_shard
from raftdjango.shards import current
from raftdjango.shards.databases import crosses_shard_boundary, is_sharded

if TYPE_CHECKING:
    from collections.abc import Callable

ORIGIN = "_raftdjango_origin"
"""The attribute of a `Query` that holds `(alias, is_explicit)`.

An origin is explicit if it comes from `using()` or from an instance, and implicit if it is the
shard that was current. It is a plain tuple because queries are pickled.
"""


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


@_as_wrapper
def record_origin(original: Any, queryset: Any, *args: Any, **kwargs: Any) -> None:
    """Record the origin of a new queryset. A clone keeps the origin that its query already has."""
    original(queryset, *args, **kwargs)
    if queryset.model is None:
        return
    query = queryset._query
    if is_sharded(queryset.model):
        # Clones share their hints, so a prefetch would redirect them all to its instance's shard.
        queryset._hints = dict(queryset._hints)
        if alias := queryset._db or _shard_of(queryset._hints.get("instance")):
            setattr(query, ORIGIN, (alias, True))
    if not hasattr(query, ORIGIN) and (alias := current.shard_of_new_queryset()):
        setattr(query, ORIGIN, (alias, False))


@_as_wrapper
def using(original: Any, queryset: Any, alias: str | None) -> Any:
    """Replace a queryset's origin with the database that the caller has named."""
    clone = original(queryset, alias)
    if alias and is_sharded(clone.model):
        setattr(clone.query, ORIGIN, (alias, True))
    return clone


@_as_wrapper
def get_compiler(original: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
    """Check the origin of a query, a subquery or a part of a union."""
    compiler = original(query, *args, **kwargs)
    _check_origin(query, compiler.connection.alias)
    return compiler


@_as_wrapper
def combine(original: Any, query: Any, other: Any, *args: Any, **kwargs: Any) -> None:
    """Check the origin of the right operand of `|`, `&` or `^`, which is never compiled itself."""
    if hasattr(query, ORIGIN):
        _check_origin(other, getattr(query, ORIGIN)[0])
    elif hasattr(other, ORIGIN):
        setattr(query, ORIGIN, getattr(other, ORIGIN))
    original(query, other, *args, **kwargs)


def _check_origin(query: Any, alias: str) -> None:
    """Raise `RuntimeError` if a query of a sharded model was not built for the database `alias`."""
    origin, is_explicit = getattr(query, ORIGIN, (alias, False))
    if origin == alias or not (is_shard(origin) and is_shard(alias) and is_sharded(query.model)):
        return
    # A subquery that names no shard follows the outer query's `using()`, as it does in Django.
    if is_explicit or origin != current.current_shard_or_none():
        raise RuntimeError(
            f"This {query.model._meta.label} queryset was built for {origin!r}, but it would run "
            f"on {alias!r}. Build and evaluate it inside the same `with shard(key):` block, or "
            "specify its shard with .using(alias). A union or a subquery cannot span shards."
        )


@_as_wrapper
def prefetch_for_queryset(original: Any, queryset: Any) -> None:
    """Prevent an unsharded queryset from prefetching rows from a shard other than its origin."""
    alias = current.current_shard_or_none()
    origin, is_explicit = getattr(queryset.query, ORIGIN, (alias, False))
    if is_explicit or alias in {None, origin}:
        original(queryset)
        return
    try:
        with current.using_shard(None):
            original(queryset)
    except current.NoShardChosen:
        raise RuntimeError(
            f"This {queryset.model._meta.label} queryset was built for {origin!r}, but it would "
            f"prefetch rows from {alias!r}. Build and evaluate it inside the same "
            "`with shard(key):` block."
        ) from None


@_as_wrapper
def prefetch_one_level(
    original: Any, instances: Any, prefetcher: Any, lookup: Any, level: int
) -> tuple[list[Any], list[Any]]:
    """Prefetch once for each shard. Django would query only the first instance's database."""
    instances_by_shard: dict[str | None, list[Any]] = {}
    for instance in instances:
        instances_by_shard.setdefault(_shard_of(instance), []).append(instance)
    related_objects: list[Any] = []
    further_lookups: list[Any] = []
    # A generic foreign key does not tell the routers which instance it belongs to, so the shard
    # must be current. The queryset of a `Prefetch` does tell them. Switching the shard would only
    # make its subqueries fail, if they were built for the shard that is current now.
    is_routed = lookup.queryset is not None and lookup.get_current_querysets(level)
    for alias, group in instances_by_shard.items():
        with current.using_shard(alias) if alias and not is_routed else nullcontext():
            objects, further_lookups = original(group, prefetcher, _copy_for(lookup, alias), level)
        related_objects += objects
    return related_objects, further_lookups


def _copy_for(lookup: Any, alias: str | None) -> Any:
    """Copy a `Prefetch` for one shard, because Django ties its queryset to the first instance."""
    lookup = copy(lookup)
    if lookup.queryset is not None:
        lookup.queryset = lookup.queryset._chain()
    if alias and hasattr(lookup, "querysets"):  # `GenericPrefetch`
        lookup.querysets = [
            queryset.using(queryset._db or alias) if is_sharded(queryset.model) else queryset
            for queryset in lookup.querysets
        ]
    return lookup


def _shard_of(instance: Any) -> str | None:
    alias = getattr(getattr(instance, "_state", None), "db", None)
    return alias if alias and is_shard(alias) else None
