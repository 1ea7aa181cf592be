"""A base class and helpers for tests that create their own triggers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connection, transaction
from django.test import TransactionTestCase

from tests.support.backend.helpers import elsewhere, raw
from tests.support.flushing import dropping_new_objects


def rows_elsewhere(sql: str) -> list[tuple[object, ...]]:
    """Return the query's committed rows, read on another connection."""
    return elsewhere(lambda: raw(sql))  # type: ignore[no-any-return]


@contextmanager
def unverified() -> Iterator[None]:
    """Turn off verify mode, so that a TestCase keeps its rows as SQLite wrote them."""
    options = connection.settings_dict["TEST"]
    before = options["VERIFY"]
    options["VERIFY"] = False
    try:
        yield
    finally:
        options["VERIFY"] = before


class ProjectTriggers(TransactionTestCase):
    """Creates `schema` before each test, and drops all new schema objects afterwards."""

    schema: tuple[str, ...] = ()

    def setUp(self) -> None:
        self.enterContext(dropping_new_objects())
        with transaction.atomic():
            for sql in self.schema:
                raw(sql)
