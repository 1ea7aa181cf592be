"""Reads through the ORM. Outside a request, each query waits for proof that its data is current."""

from __future__ import annotations

from django.db.models import Count, Sum
from django.db.transaction import atomic

from benchmarks.sweep.case import ATOMIC, ORM, POSTGRESQL, SQLITE, case, timed
from benchmarks.sweep.project.data import add_books, add_tagged_books
from benchmarks.sweep.project.models import Author, Book


@case(ORM, "`get()`, {size} times", size=20, baseline=POSTGRESQL)
def get(size: int) -> object:
    add_books(size)
    with timed():
        return [Book.objects.get(pk=n + 1).title for n in range(size)]


@case(ATOMIC, "`get()`, {size} times", size=20, baseline=POSTGRESQL)
def get_in_atomic(size: int) -> object:
    add_books(size)
    with timed(), atomic():
        return [Book.objects.get(pk=n + 1).title for n in range(size)]


@case(ORM, "`filter()` that searches {size} rows", size=2000, baseline=POSTGRESQL)
def search(size: int) -> object:
    add_books(size)
    with timed():
        books = Book.objects.filter(title__contains="77", stock__gt=0).order_by("pk")
        return [book.code for book in books]


@case(ORM, "`select_related()` of {size} rows", size=100, baseline=POSTGRESQL)
def select_related(size: int) -> object:
    add_books(size)
    with timed():
        return [book.author.name for book in Book.objects.select_related("author").order_by("pk")]


@case(ORM, "`prefetch_related()` of {size} rows", size=100, baseline=POSTGRESQL)
def prefetch_related(size: int) -> object:
    add_tagged_books(size)
    with timed():
        books = Book.objects.prefetch_related("author", "tags").order_by("pk")
        return [(book.author.name, len(book.tags.all())) for book in books]


@case(ORM, "Aggregate over {size} rows", size=5000, baseline=SQLITE)
def aggregate(size: int) -> object:
    add_books(size)
    with timed():
        totals = Author.objects.annotate(books=Count("book"), stock=Sum("book__stock"))
        return list(totals.order_by("pk").values_list("books", "stock"))


@case(ORM, "`iterator()` over {size} rows", size=2000, baseline=SQLITE)
def iterator(size: int) -> object:
    add_books(size)
    with timed():
        return sum(book.stock for book in Book.objects.iterator())


@case(ATOMIC, "`iterator()` over the values of {size} rows", size=5000, baseline=SQLITE)
def values_in_atomic(size: int) -> object:
    add_books(size)
    with timed(), atomic():
        return sum(Book.objects.values_list("stock", flat=True).iterator())
