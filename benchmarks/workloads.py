"""The workloads: functions that a writer calls repeatedly and that return a row count.

A transaction is retried after a conflict, as it should be on a real site. Only the replicated
backend raises conflicts.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable
from decimal import Decimal
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from benchmarks.project.models import Item

NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
BULK_ROWS = 1000
LARGE_ROWS = 10_000


def new_item(owner: int, n: int) -> Item:
    from benchmarks.project.models import Item

    return Item(
        owner=owner, name=f"item {n}", note="x" * 150, price=Decimal("12.50"), created=NOW, count=n
    )


def create(owner: int) -> Callable[[int], int]:
    """One `save()` of a new row."""

    def run(n: int) -> int:
        new_item(owner, n).save(force_insert=True)
        return 1

    return run


def create_now(owner: int) -> Callable[[int], int]:
    """One `save()` of a new row whose timestamp the database generates."""
    from django.db.models.functions import Now

    def run(n: int) -> int:
        item = new_item(owner, n)
        item.created = Now()
        item.save(force_insert=True)
        return 1

    return run


def update(owner: int) -> Callable[[int], int]:
    """One `filter(pk=...).update(...)` of the writer's own row."""
    from benchmarks.project.models import Item

    item = new_item(owner, 0)
    item.save()

    def run(n: int) -> int:
        Item.objects.filter(pk=item.pk).update(count=n, name=f"item {n}")
        return 1

    return run


def atomic(owner: int) -> Callable[[int], int]:
    """A block of three writes: two new rows and an `F()` update."""
    from django.db.models import F

    from benchmarks.project.models import Item
    from raftdjango.transaction import atomic_retry

    item = new_item(owner, 0)
    item.save()

    @atomic_retry
    def block(n: int) -> None:
        new_item(owner, n).save(force_insert=True)
        new_item(owner, n).save(force_insert=True)
        Item.objects.filter(pk=item.pk).update(count=F("count") + 1)

    def run(n: int) -> int:
        block(n)
        return 3

    return run


def bulk(owner: int) -> Callable[[int], int]:
    """`bulk_create()` of a thousand rows."""
    from benchmarks.project.models import Item
    from raftdjango.transaction import atomic_retry

    @atomic_retry
    def block(n: int) -> None:
        Item.objects.bulk_create([new_item(owner, n) for _ in range(BULK_ROWS)])

    def run(n: int) -> int:
        block(n)
        return BULK_ROWS

    return run


def large_update(owner: int) -> Callable[[int], int]:
    """`filter(...).update(...)` of ten thousand rows."""
    from django.db.models import F

    from benchmarks.project.models import Item

    Item.objects.bulk_create([new_item(owner, n) for n in range(LARGE_ROWS)])

    def run(n: int) -> int:
        return Item.objects.filter(owner=owner).update(count=F("count") + 1, name=f"item {n}")

    return run


def large_create(owner: int) -> Callable[[int], int]:
    """`bulk_create()` of a hundred thousand rows."""
    from benchmarks.project.models import Item

    def run(n: int) -> int:
        rows = 10 * LARGE_ROWS if n else 1
        Item.objects.bulk_create([new_item(owner, n) for _ in range(rows)])
        return rows

    return run


def large_delete(owner: int) -> Callable[[int], int]:
    """`bulk_create()` of ten thousand rows, followed by `filter(...).delete()` of the same rows."""
    from benchmarks.project.models import Item

    def run(n: int) -> int:
        Item.objects.bulk_create([new_item(owner, n) for _ in range(LARGE_ROWS)])
        return Item.objects.filter(owner=owner).delete()[0]

    return run


WORKLOADS: dict[str, Callable[[int], Callable[[int], int]]] = {
    "create": create,
    "now": create_now,
    "update": update,
    "atomic": atomic,
    "bulk": bulk,
}
LARGE: dict[str, Callable[[int], Callable[[int], int]]] = {
    "large update": large_update,
    "large delete": large_delete,
    "large create": large_create,
}
