"""Single statements that change many rows, outside and inside a transaction."""

from __future__ import annotations

from django.db.models import F
from django.db.transaction import atomic

from benchmarks.sweep.case import SQLITE, case, timed
from benchmarks.sweep.project.data import add_readings, reading_totals
from benchmarks.sweep.project.models import Reading

ROWS = 100_000


@case("ORM", "`update()` of {size} rows", size=ROWS, baseline=SQLITE)
def update(size: int) -> object:
    add_readings(size)
    with timed():
        count = Reading.objects.update(value=F("value") + 1)
    return count, reading_totals()


@case("ORM in `atomic()`", "`update()` of {size} rows", size=ROWS, baseline=SQLITE)
def update_in_atomic(size: int) -> object:
    add_readings(size)
    with timed(), atomic():
        count = Reading.objects.update(value=F("value") + 1)
    return count, reading_totals()
