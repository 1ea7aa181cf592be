"""A base class and helpers for tests that create their own triggers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connection
from django.test import TransactionTestCase

from tests.support.backend.helpers import elsewhere, raw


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
        self.names = {row[0] for row in raw("SELECT name FROM sqlite_master")}
        for sql in self.schema:
            raw(sql)

    def tearDown(self) -> None:
        for kind in ("trigger", "view", "table"):
            for name, sql in raw(f"SELECT name, sql FROM sqlite_master WHERE type = '{kind}'"):
                if name not in self.names and (kind != "table" or "VIRTUAL" in sql):
                    raw(f'DROP {kind} "{name}"')
        for (name,) in raw("SELECT name FROM sqlite_master WHERE type = 'table'"):
            if name not in self.names and not name.startswith("sqlite_"):
                raw(f'DROP TABLE "{name}"')
