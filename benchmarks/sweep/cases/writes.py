"""Writes of single rows through the ORM. Each write or transaction commits on its own."""

from __future__ import annotations

import random
from contextlib import suppress

from django.db import IntegrityError
from django.db.models import F
from django.db.transaction import atomic

from benchmarks.sweep.case import ATOMIC, ORM, POSTGRESQL, case, timed
from benchmarks.sweep.project.data import (
    add_authors,
    add_books,
    add_tagged_books,
    book_totals,
    new_books,
)
from benchmarks.sweep.project.models import Book, Document

COMMITS = 10


@case(ORM, "`create()`, {size} times", size=COMMITS, baseline=POSTGRESQL)
def create(size: int) -> object:
    add_authors()
    with timed():
        for n in range(size):
            Book.objects.create(author_id=1, code=f"new-{n}", title="A new book", stock=n)
    return book_totals()


@case(ORM, "`save()`, {size} times", size=COMMITS, baseline=POSTGRESQL)
def save(size: int) -> object:
    add_books(size)
    books = list(Book.objects.all())
    with timed():
        for book in books:
            book.stock += 1
            book.save()
    return book_totals()


@case(ORM, "`save()` under `iterator()`, {size} times", size=COMMITS, baseline=POSTGRESQL)
def save_under_iterator(size: int) -> object:
    add_books(size)
    with timed():
        for book in Book.objects.iterator(chunk_size=5):
            book.stock += 1
            book.save()
    return book_totals()


@case(ORM, "`update()` of one row, {size} times", size=COMMITS, baseline=POSTGRESQL)
def increment(size: int) -> object:
    add_books(1)
    with timed():
        for _ in range(size):
            Book.objects.filter(pk=1).update(stock=F("stock") + 1)
    return book_totals()


@case(ORM, "`delete()` of an object, {size} times", size=COMMITS, baseline=POSTGRESQL)
def delete_object(size: int) -> object:
    add_tagged_books(size)
    books = list(Book.objects.all())
    with timed():
        return [book.delete() for book in books]


@case(ORM, "`get_or_create()`, {size} times", size=COMMITS, baseline=POSTGRESQL)
def get_or_create(size: int) -> object:
    add_books(1 + size // 2)
    with timed():
        return [
            Book.objects.get_or_create(code=f"code-{n}", defaults={"author_id": 1})[1]
            for n in range(size)
        ]


@case(ORM, "`update_or_create()`, {size} times", size=COMMITS, baseline=POSTGRESQL)
def update_or_create(size: int) -> object:
    add_books(1 + size // 2)
    with timed():
        for n in range(size):
            Book.objects.update_or_create(code=f"code-{n}", defaults={"author_id": 1, "stock": 9})
    return book_totals()


@case(ATOMIC, "`select_for_update()` and `save()`, {size} times", size=COMMITS, baseline=POSTGRESQL)
def select_for_update(size: int) -> object:
    add_books(size)
    with timed():
        for n in range(size):
            with atomic():
                book = Book.objects.select_for_update().get(pk=n + 1)
                book.stock += 1
                book.save()
    return book_totals()


@case(ATOMIC, "{size} savepoints, of which half roll back", size=50, baseline=POSTGRESQL)
def savepoints(size: int) -> object:
    add_books(1 + size // 2)
    with timed(), atomic():
        for book in new_books(size):
            with suppress(IntegrityError), atomic():
                book.save()
    return book_totals()


@case(ORM, "Save and load a JSON value with {size} items", size=1000, baseline=POSTGRESQL)
def json_value(size: int) -> object:
    data = {"items": [{"number": n, "name": f"Item {n}", "tags": ["a", "b"]} for n in range(size)]}
    with timed():
        Document.objects.create(data=data)
        return Document.objects.get(data__items__0__number=0).data


@case(ORM, "Save and load a value of {size} KiB", size=500, baseline=POSTGRESQL)
def large_value(size: int) -> object:
    content = random.Random(size).randbytes(1024 * size)
    with timed():
        document = Document.objects.create(content=content)
        document.refresh_from_db()
    return bytes(document.content) == content


@case(ATOMIC, "Update a counter beside a value of {size} KiB", size=500, baseline=POSTGRESQL)
def beside_large_value(size: int) -> object:
    Document.objects.create(content=random.Random(size).randbytes(1024 * size))
    with timed(), atomic():
        return Document.objects.update(views=F("views") + 1)
