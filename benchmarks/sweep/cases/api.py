"""REST framework, under `ATOMIC_REQUESTS`."""

from __future__ import annotations

from django.test import Client

from benchmarks.sweep.case import POSTGRESQL, case, timed
from benchmarks.sweep.project.data import add_authors, add_books, book_totals

API = "REST framework"
BOOKS = "/api/books/"
client = Client()


def book(number: int) -> dict[str, object]:
    return {"author": 1, "code": f"new-{number}", "title": "A title", "price": 5, "stock": number}


def post(data: object) -> None:
    response = client.post(BOOKS, data, content_type="application/json")
    assert response.status_code == 201, response.content


@case(API, "List {size} objects", size=50, baseline=POSTGRESQL)
def list_objects(size: int) -> object:
    add_books(size)
    with timed():
        response = client.get(BOOKS, {"limit": size})
    return response.json()["results"]


@case(API, "Create an object, {size} times", size=5, baseline=POSTGRESQL)
def create_object(size: int) -> object:
    add_authors()
    with timed():
        for n in range(size):
            post(book(n))
    return book_totals()


@case(API, "Create {size} objects in one request", size=50, baseline=POSTGRESQL)
def create_many(size: int) -> object:
    add_authors()
    with timed():
        post([book(n) for n in range(size)])
    return book_totals()
