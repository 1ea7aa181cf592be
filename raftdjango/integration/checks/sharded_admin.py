"""System check for `ModelAdmin` options that would join a shard with another database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.checks import CheckMessage, Tags, Warning, register  # noqa: A004
from django.core.exceptions import FieldDoesNotExist

from raftdjango.shards.databases import all_shards, crosses_shard_boundary

if TYPE_CHECKING:
    from collections.abc import Iterator


QUERY_OPTIONS = ("search_fields", "list_filter", "ordering", "list_display", "date_hierarchy")
"""`ModelAdmin` options that specify fields for filtering or sorting the changelist."""


@register(Tags.admin)
def check_sharded_admin(**kwargs: Any) -> list[CheckMessage]:
    """Warn about admin options that require a join between sharded and unsharded models (W027)."""
    if not (all_shards() and apps.is_installed("django.contrib.admin")):
        return []
    from django.contrib.admin import sites

    messages: list[CheckMessage] = []
    for site in getattr(sites, "all_sites", ()):
        for model, model_admin in getattr(site, "_registry", {}).items():
            messages.extend(_check_model_admin(model, model_admin))
    return messages


def _check_model_admin(model: Any, model_admin: Any) -> Iterator[CheckMessage]:
    from django.contrib.admin import RelatedOnlyFieldListFilter

    for option, path, filter_class in _queried_paths(model_admin):
        if _joins_across_databases(
            model,
            path.lstrip("-^=@"),
            is_ordering=option in {"list_display", "ordering"},
            uses_subquery=filter_class is RelatedOnlyFieldListFilter,
        ):
            yield Warning(
                f"The value of {option} includes {path!r}, which requires a join between a "
                "sharded model and an unsharded model.",
                hint="Remove the entry, or store a copy of the related value in this model. You "
                "can keep a list_display column if you exclude it from sortable_by.",
                obj=type(model_admin),
                id="raftdjango.W027",
            )


def _queried_paths(model_admin: Any) -> Iterator[tuple[str, str, object]]:
    """Yield `(option, field path, filter class)` for each field used to filter or sort.

    The filter class is None unless the entry is a `(path, class)` pair, as in `list_filter`.
    """
    for option in QUERY_OPTIONS:
        value = getattr(model_admin, option)
        entries = value if isinstance(value, list | tuple) else [value]
        for entry in entries:
            if isinstance(entry, list | tuple) and len(entry) == 2:
                path, filter_class = entry
            else:
                path = entry
                filter_class = None
            if isinstance(path, str) and _is_queried(model_admin, option, path):
                yield option, path, filter_class


def _is_queried(model_admin: Any, option: str, path: str) -> bool:
    """Return whether an admin option's entry can affect the query.

    A `list_display` column affects the query only if the column is sortable.
    """
    if option != "list_display" or model_admin.sortable_by is None:
        return True
    return path in model_admin.sortable_by


def _joins_across_databases(
    model: Any, path: str, *, is_ordering: bool, uses_subquery: bool
) -> bool:
    """Return whether a query on this field path involves both sharded and unsharded tables."""
    name, _, remaining_path = path.partition("__")
    try:
        field = model._meta.get_field(name)
    except FieldDoesNotExist:  # The name refers to a lookup or a method rather than a field.
        return False
    related_model = field.related_model
    if not isinstance(related_model, type):
        return False
    if not crosses_shard_boundary(field):
        return _joins_across_databases(
            related_model, remaining_path, is_ordering=is_ordering, uses_subquery=uses_subquery
        )
    if uses_subquery or not field.concrete:
        return True
    if not remaining_path:
        # Ordering by a relation uses the related model's default ordering, if it has one.
        related_options = related_model._meta  # type: ignore[attr-defined]
        return is_ordering and name == field.name and bool(related_options.ordering)
    # Filtering on the foreign key's own value does not require a join.
    next_name = remaining_path.partition("__")[0]
    return next_name not in {"pk", field.target_field.name, *field.get_lookups()}
