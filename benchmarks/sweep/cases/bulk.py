"""Writes of many objects through the ORM."""

from __future__ import annotations

from collections.abc import Iterable

from django.db.transaction import atomic

from benchmarks.sweep.case import ATOMIC, ORM, SQLITE, case, timed
from benchmarks.sweep.project.data import (
    add,
    add_authors,
    add_books,
    add_tagged_books,
    add_tags,
    book_totals,
    new_books,
)
from benchmarks.sweep.project.models import Author, Book

ROWS = 1000
SAVES = 300


@case(ORM, "`bulk_create()` of {size} rows", size=ROWS, baseline=SQLITE)
def bulk_create(size: int) -> object:
    add_authors()
    books = new_books(size)
    with timed():
        Book.objects.bulk_create(books)
    return book_totals()


@case(ORM, "`bulk_create()` of {size} rows, ignoring conflicts", size=ROWS, baseline=SQLITE)
def ignore_conflicts(size: int) -> object:
    add_books(1 + size // 2)
    books = new_books(size)
    with timed():
        Book.objects.bulk_create(books, ignore_conflicts=True)
    return book_totals()


@case(ORM, "`bulk_create()` of {size} rows, updating conflicts", size=ROWS, baseline=SQLITE)
def update_conflicts(size: int) -> object:
    add_books(1 + size // 2)
    books = new_books(size)
    with timed():
        Book.objects.bulk_create(
            books, update_conflicts=True, unique_fields=["code"], update_fields=["title", "stock"]
        )
    return book_totals()


@case(ORM, "`bulk_update()` of {size} rows", size=SAVES, baseline=SQLITE)
def bulk_update(size: int) -> object:
    add_books(size)
    books = list(Book.objects.all())
    for book in books:
        book.stock += 1
    with timed():
        Book.objects.bulk_update(books, ["stock"])
    return book_totals()


@case(ATOMIC, "`create()` of {size} rows", size=SAVES, baseline=SQLITE)
def create_loop(size: int) -> object:
    add_authors()
    with timed(), atomic():
        for n in range(size):
            Book.objects.create(author_id=1, code=f"new-{n}", title="A new book", stock=n)
    return book_totals()


def restock(books: Iterable[Book]) -> None:
    for book in books:
        book.stock += 1
        book.save()


@case(ATOMIC, "`save()` of {size} rows", size=SAVES, baseline=SQLITE)
def save_loop(size: int) -> object:
    add_books(size)
    with timed(), atomic():
        restock(Book.objects.all())
    return book_totals()


@case(ATOMIC, "`save()` of {size} rows under `iterator()`", size=SAVES, baseline=SQLITE)
def iterator_loop(size: int) -> object:
    add_books(size)
    with timed(), atomic():
        restock(Book.objects.iterator(chunk_size=100))
    return book_totals()


@case(ORM, "`delete()` that cascades to {size} rows and their tags", size=ROWS, baseline=SQLITE)
def cascade(size: int) -> object:
    add_tagged_books(size)
    with timed():
        return Author.objects.all().delete()


@case(ORM, "Many-to-many `add()` of {size} rows", size=ROWS, baseline=SQLITE)
def add_related(size: int) -> object:
    add_books(1)
    add_tags(size)
    book = Book.objects.get()
    with timed():
        book.tags.add(*range(1, size + 1))
    return book.tags.count()


@case(ORM, "Many-to-many `set()` of {size} rows", size=ROWS, baseline=SQLITE)
def set_related(size: int) -> object:
    book = book_with_tags(size)
    with timed():
        book.tags.set(range(1 + size // 2, 1 + size // 2 + size))
    return sorted(book.tags.values_list("pk", flat=True))


@case(ORM, "Many-to-many `clear()` of {size} rows", size=ROWS, baseline=SQLITE)
def clear_related(size: int) -> object:
    book = book_with_tags(size)
    with timed():
        book.tags.clear()
    return book.tags.count()


def book_with_tags(count: int) -> Book:
    """Return a book that has the first half of `2 * count` tags."""
    add_books(1)
    add_tags(2 * count)
    add(Book.tags.through, count, book_id="1", tag_id="n")
    return Book.objects.get()
