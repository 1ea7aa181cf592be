"""The ORM's async methods, and an async view."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine

from django.test import AsyncClient

from benchmarks.sweep.case import POSTGRESQL, SQLITE, case, timed
from benchmarks.sweep.project.data import add_authors, add_books, book_totals
from benchmarks.sweep.project.models import Book

ASYNC = "async"
client = AsyncClient()


def run_timed(work: Coroutine[None, None, object]) -> object:
    with asyncio.Runner() as runner, timed():
        return runner.run(work)


@case(ASYNC, "`aget()`, {size} times", size=20, baseline=POSTGRESQL)
def aget(size: int) -> object:
    async def get_titles() -> list[str]:
        return [(await Book.objects.aget(pk=n + 1)).title for n in range(size)]

    add_books(size)
    return run_timed(get_titles())


@case(ASYNC, "`acreate()`, {size} times", size=10, baseline=POSTGRESQL)
def acreate(size: int) -> object:
    async def create_books() -> None:
        for n in range(size):
            await Book.objects.acreate(author_id=1, code=f"new-{n}", title="A new book", stock=n)

    add_authors()
    run_timed(create_books())
    return book_totals()


@case(ASYNC, "`aiterator()` over {size} rows", size=2000, baseline=SQLITE)
def aiterator(size: int) -> object:
    async def total_stock() -> int:
        return sum([book.stock async for book in Book.objects.aiterator()])

    add_books(size)
    return run_timed(total_stock())


@case(ASYNC, "A view with two queries, {size} times", size=5, baseline=POSTGRESQL)
def view(size: int) -> object:
    async def get_pages() -> list[object]:
        return [(await client.get(f"/books/{n + 1}/")).json() for n in range(size)]

    add_books(size)
    return run_timed(get_pages())
