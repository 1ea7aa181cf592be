"""The admin, under `ATOMIC_REQUESTS`."""

from __future__ import annotations

from benchmarks.sweep.case import POSTGRESQL, SQLITE, case, timed
from benchmarks.sweep.project.clients import administrator
from benchmarks.sweep.project.data import (
    add_books,
    add_readings,
    add_tagged_books,
    add_tags,
    book_totals,
    reading_totals,
)

ADMIN = "admin"
BOOKS = "/admin/sweep/book/"
ALL_ROWS = {"select_across": 1, "_selected_action": 1}


def book_form(code: str, tags: int) -> dict[str, object]:
    fields = {"author": 1, "code": code, "title": "A title", "price": 5, "stock": 100}
    return fields | {"tags": list(range(1, tags + 1))}


@case(ADMIN, "Search and list a table of {size} rows", size=1000, baseline=POSTGRESQL)
def change_list(size: int) -> object:
    add_books(size)
    client = administrator()
    with timed():
        response = client.get(BOOKS, {"q": "book"})
    return response.status_code, response.content.count(b"The title of book")


@case(ADMIN, "Open and save an object with {size} tags", size=10, baseline=POSTGRESQL)
def change(size: int) -> object:
    add_books(1)
    add_tags(size)
    client = administrator()
    with timed():
        form = client.get(f"{BOOKS}1/change/")
        response = client.post(f"{BOOKS}1/change/", book_form("changed", size))
    assert (form.status_code, response.status_code) == (200, 302)
    return book_totals()


@case(ADMIN, "Add an object with {size} tags", size=10, baseline=POSTGRESQL)
def add(size: int) -> object:
    add_books(1)
    add_tags(size)
    client = administrator()
    with timed():
        response = client.post(f"{BOOKS}add/", book_form("added", size))
    assert response.status_code == 302
    return book_totals()


@case(ADMIN, "Delete {size} selected objects", size=100, baseline=SQLITE)
def delete_selected(size: int) -> object:
    add_tagged_books(size)
    client = administrator()
    with timed():
        response = client.post(BOOKS, ALL_ROWS | {"action": "delete_selected", "post": "yes"})
    assert response.status_code == 302
    return book_totals()


@case(ADMIN, "An action that updates {size} rows", size=10_000, baseline=SQLITE)
def update_action(size: int) -> object:
    add_readings(size)
    client = administrator()
    with timed():
        form = ALL_ROWS | {"action": "increment", "index": 0}
        response = client.post("/admin/sweep/reading/", form)
    assert response.status_code == 302
    return reading_totals()
