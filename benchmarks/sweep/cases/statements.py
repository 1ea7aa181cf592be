"""Single statements that change many rows, outside and inside a transaction."""

from __future__ import annotations

from django.db.models import F, OuterRef, Subquery
from django.db.models.functions import Length
from django.db.transaction import atomic

from benchmarks.sweep.case import ATOMIC, ORM, SQLITE, case, timed
from benchmarks.sweep.project.data import add, add_authors, add_readings, reading_totals
from benchmarks.sweep.project.models import Author, Reading

ROWS = 100_000
FEWER_ROWS = 20_000


@case(ORM, "`update()` of {size} rows", size=ROWS, baseline=SQLITE)
def update(size: int) -> object:
    add_readings(size)
    with timed():
        count = Reading.objects.update(value=F("value") + 1)
    return count, reading_totals()


@case(ATOMIC, "`update()` of {size} rows", size=ROWS, baseline=SQLITE)
def update_in_atomic(size: int) -> object:
    add_readings(size)
    with timed(), atomic():
        count = Reading.objects.update(value=F("value") + 1)
    return count, reading_totals()


@case(ORM, "`delete()` of {size} rows", size=ROWS, baseline=SQLITE)
def delete(size: int) -> object:
    add_readings(size)
    with timed():
        count, _ = Reading.objects.filter(value__gt=0).delete()
    return count, reading_totals()


@case(ATOMIC, "`delete()` of {size} rows", size=ROWS, baseline=SQLITE)
def delete_in_atomic(size: int) -> object:
    add_readings(size)
    with timed(), atomic():
        count, _ = Reading.objects.filter(value__gt=0).delete()
    return count, reading_totals()


@case(ATOMIC, "`update()` of {size} rows from a subquery", size=FEWER_ROWS, baseline=SQLITE)
def update_from_subquery(size: int) -> object:
    add_readings(size)
    length = Author.objects.filter(pk=OuterRef("author")).values(length=Length("name"))
    with timed(), atomic():
        count = Reading.objects.update(value=Subquery(length))
    return count, reading_totals()


@case(ATOMIC, "`delete()` of {size} rows with a join", size=FEWER_ROWS, baseline=SQLITE)
def delete_with_join(size: int) -> object:
    add_readings(size)
    with timed(), atomic():
        count, _ = Reading.objects.filter(author__name__startswith="Author").delete()
    return count, reading_totals()


@case(ATOMIC, "`update()` of {size} rows between two writes", size=FEWER_ROWS, baseline=SQLITE)
def update_between_writes(size: int) -> object:
    add_readings(size)
    with timed(), atomic():
        author = Author.objects.create(name="The heir")
        count = Reading.objects.update(author=author)
        author.name = f"The heir of {count}"
        author.save()
    return Reading.objects.filter(author__name=author.name).count()


@case(ATOMIC, "`update()` of {size} rows with a join", size=ROWS, baseline=SQLITE)
def update_with_join(size: int) -> object:
    add_readings(size)
    with timed(), atomic():
        count = Reading.objects.filter(author__name__gt="Author 4").update(value=F("value") + 1)
    return count, reading_totals()


@case(ATOMIC, "`delete()` of {size} rows with a cascade", size=FEWER_ROWS, baseline=SQLITE)
def delete_with_cascade(size: int) -> object:
    add_authors(size)
    add(Reading, size, author_id="n", value="n", note="''")
    with timed(), atomic():
        count, _ = Author.objects.all().delete()
    return count, reading_totals()
