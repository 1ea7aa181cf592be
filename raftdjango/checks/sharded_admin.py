"""Checks that no option of a `ModelAdmin` joins a shard and another database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.checks import CheckMessage, Tags, Warning, register  # noqa: A004
from django.core.exceptions import FieldDoesNotExist

from raftdjango.shards.databases import all_shards, crosses

if TYPE_CHECKING:
    from collections.abc import Iterator


@register(Tags.admin)
def check_sharded_admin(**kwargs: Any) -> list[CheckMessage]:
    """Name the options whose queries would fail (W027)."""
    if not (all_shards() and apps.is_installed("django.contrib.admin")):
        return []
    from django.contrib.admin import RelatedOnlyFieldListFilter, sites

    return [
        Warning(
            f"{option} has {path!r}, whose query joins a sharded model and one that is not.",
            hint="Remove it, or keep a copy of that value in this model. A column of "
            "list_display may stay if sortable_by leaves it out.",
            obj=type(admin),
            id="raftdjango.W027",
        )
        for site in getattr(sites, "all_sites", ())
        for model, admin in getattr(site, "_registry", {}).items()
        for option, path, kind in _paths(admin)
        if _joins(
            model,
            path.lstrip("-^=@"),
            sorts=option in {"list_display", "ordering"},
            nests=kind is RelatedOnlyFieldListFilter,
        )
    ]


def _paths(admin: Any) -> Iterator[tuple[str, str, object]]:
    """Yield each option that names a field to query by, that field's path, and a filter's class."""
    for option in ("search_fields", "list_filter", "ordering", "list_display", "date_hierarchy"):
        values = getattr(admin, option)
        for value in values if isinstance(values, list | tuple) else [values]:
            path, kind = (
                value if isinstance(value, list | tuple) and len(value) == 2 else (value, None)
            )
            is_used = option != "list_display" or admin.sortable_by is None
            if isinstance(path, str) and (is_used or path in admin.sortable_by):
                yield option, path, kind


def _joins(model: Any, path: str, *, sorts: bool, nests: bool) -> bool:
    name, _, rest = path.partition("__")
    try:
        field = model._meta.get_field(name)
    except FieldDoesNotExist:  # It is a lookup, or a method.
        return False
    if not isinstance(other := field.related_model, type):
        return False
    if not crosses(field):
        return _joins(other, rest, sorts=sorts, nests=nests)
    if nests or not field.concrete:
        return True
    meta = other._meta  # type: ignore[attr-defined]
    if not rest:  # To sort by a relation is to sort as the other model does.
        return sorts and name == field.name and bool(meta.ordering)
    return rest.partition("__")[0] not in {"pk", field.target_field.name, *field.get_lookups()}
