"""A replicated model, with as much of the cache's interface as the cache's benchmark uses."""

from __future__ import annotations

from typing import Any

from django.core.cache.backends.base import BaseCache
from django.db.models import F

from benchmarks.project.models import Entry


class ModelCache(BaseCache):
    """Stores bytes and integers in a model, with one query for each operation."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        for data, number in Entry.objects.filter(key=key).values_list("data", "number"):
            return number if data is None else data
        return default

    def set(self, key: str, value: Any, timeout: Any = None, version: int | None = None) -> None:
        field = "number" if isinstance(value, int) else "data"
        Entry.objects.bulk_create(
            [Entry(key=key, **{field: value})],
            update_conflicts=True,
            update_fields=[field],
            unique_fields=["key"],
        )

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        Entry.objects.filter(key=key).update(number=F("number") + delta)
