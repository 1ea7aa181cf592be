"""Reads through the ORM."""

from __future__ import annotations

from benchmarks.sweep.case import POSTGRESQL, case, timed
from benchmarks.sweep.project.data import add_books
from benchmarks.sweep.project.models import Book


@case("ORM", "`get()`, {size} times", size=20, baseline=POSTGRESQL)
def get(size: int) -> object:
    add_books(size)
    with timed():
        return [Book.objects.get(pk=n + 1).title for n in range(size)]
