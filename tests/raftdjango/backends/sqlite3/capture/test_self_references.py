"""Capture is correct when a foreign key action changes a row that is already being changed."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest
from django.db import IntegrityError, transaction
from django.test import TestCase, TransactionTestCase

from raftdjango.backends.sqlite3.capture import packing, triggers
from tests.support.backend.helpers import elsewhere, entries, kinds, raw
from tests.support.flushing import drop_tables
from tests.support.sweeps import sweep_seeds

pytestmark = pytest.mark.extended

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# In verify mode, the applier compares its tables with the local transaction's tables.

ACTIONS = ["CASCADE", "SET NULL", "SET DEFAULT"]
TABLES = 3


@transaction.atomic
def make(*ddl: str) -> None:
    for statement in ddl:
        raw(statement)


def drop() -> None:
    drop_tables(*(f"own{number}" for number in range(TABLES)))


@pytest.fixture(autouse=True)
def no_repetition(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable retries: with no other writer, a conflict would only repeat."""
    monkeypatch.setattr("raftdjango.backends.sqlite3.committer.ATTEMPTS_MAX", 1)


class TestSelfReference(TransactionTestCase):
    def setUp(self) -> None:
        self.addCleanup(drop)

    def test_a_self_referencing_row_can_change_its_key(self) -> None:
        expected = {"CASCADE": 15, "SET NULL": None, "SET DEFAULT": 7}
        for action, parent in expected.items():
            drop()
            make(
                "CREATE TABLE own0 (id INTEGER PRIMARY KEY,"
                f" p INTEGER DEFAULT 7 REFERENCES own0 (id) ON UPDATE {action})",
                "INSERT INTO own0 VALUES (5, 5), (7, 7), (8, 5)",
            )
            with entries() as found:
                raw("UPDATE own0 SET id = 15 WHERE id = 5")
            assert kinds(*found) == ["Update", "Update"]
            rows = [(7, 7), (8, parent), (15, parent)]
            assert elsewhere(lambda: raw("SELECT * FROM own0")) == rows
            with transaction.atomic():
                raw("UPDATE own0 SET p = 8 WHERE id = 15")
                raw("UPDATE own0 SET p = 15 WHERE id = 15")
                raw("UPDATE own0 SET id = 5 WHERE id = 15")
                raw("UPDATE own0 SET id = 6 WHERE id = 5")
            (own,) = elsewhere(lambda: raw("SELECT p FROM own0 WHERE id = 6"))
            assert own == ({15: 6}.get(parent, parent),)  # type: ignore[arg-type]

    def test_row_can_replace_the_row_it_refers_to(self) -> None:
        make(
            "CREATE TABLE own0 (id INTEGER PRIMARY KEY, u INTEGER UNIQUE,"
            " p INTEGER REFERENCES own0 (id) ON DELETE SET NULL)",
            "INSERT INTO own0 VALUES (1, 1, NULL), (2, 2, 1)",
        )
        raw("UPDATE OR REPLACE own0 SET id = 1, u = 7, p = 1 WHERE id = 2")
        assert elsewhere(lambda: raw("SELECT * FROM own0")) == [(1, 7, 1)]


class TestNested(TestCase):
    def test_a_self_reference_follows_its_key_inside_a_test_case(self) -> None:
        """In a TestCase, SQLite's own foreign key actions are enabled while the entry is applied."""
        make(
            "CREATE TABLE own0 (id INTEGER PRIMARY KEY,"
            " p INTEGER REFERENCES own0 (id) ON UPDATE CASCADE)",
            "INSERT INTO own0 VALUES (5, 5)",
        )
        raw("UPDATE own0 SET id = 15 WHERE id = 5")
        with transaction.atomic():
            raw("UPDATE own0 SET id = 25 WHERE id = 15")
        assert raw("SELECT * FROM own0") == [(25, 25)]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("action", ["CASCADE", "SET NULL"])
@pytest.mark.parametrize("was_changed", [False, True])
def test_row_can_change_the_unique_column_that_it_refers_to(action, was_changed, request) -> None:
    request.addfinalizer(drop)
    setup = [
        "CREATE TABLE own0 (id INTEGER PRIMARY KEY, u INTEGER UNIQUE, note TEXT,"
        f" p INTEGER REFERENCES own0 (u) ON UPDATE {action})",
        "INSERT INTO own0 VALUES (1, 5, '', 5), (2, 6, '', 5)",
    ]
    changes = ["UPDATE own0 SET note = 'changed'"] if was_changed else []
    changes += ["UPDATE own0 SET u = u + 10"] * 2
    make(*setup)
    with transaction.atomic():
        make(*changes)
    with closing(sqlite3.connect(":memory:")) as stock:
        stock.executescript(";".join(["PRAGMA foreign_keys = ON", *setup, *changes]))
        query = "SELECT * FROM own0 ORDER BY id"
        assert raw(query) == stock.execute(query).fetchall()


@pytest.mark.django_db(transaction=True)
def test_packing_in_the_middle_of_update_or_replace_matches_stock_sqlite(
    monkeypatch, request
) -> None:
    request.addfinalizer(drop)
    monkeypatch.setattr(packing, "UNPACKED_BYTES_MAX", 0)
    monkeypatch.setattr(triggers, "GROWTH_CHECK_ROWS", 1)
    statements = [
        "CREATE TABLE own0 (id INTEGER PRIMARY KEY, u INTEGER UNIQUE,"
        " p INTEGER REFERENCES own0 (id) ON DELETE SET NULL)",
        "CREATE TRIGGER own_deleted AFTER DELETE ON own0 BEGIN SELECT 1; END",
        "INSERT INTO own0 VALUES (1, 1, NULL), (2, 2, 1), (3, 3, NULL), (4, 4, 3)",
        "UPDATE OR REPLACE own0 SET id = id - 1, u = u + 10 WHERE p IS NOT NULL",
    ]
    elsewhere(lambda: make(*statements))
    with closing(sqlite3.connect(":memory:")) as stock:
        stock.executescript(";".join(["PRAGMA foreign_keys = ON", *statements]))
        query = "SELECT * FROM own0 ORDER BY id"
        assert raw(query) == stock.execute(query).fetchall()


def schema(rng: random.Random, count: int) -> Iterator[str]:
    actions = [*ACTIONS, "RESTRICT", "NO ACTION"]
    for table in range(count):
        parts = ["id INTEGER PRIMARY KEY", "u INTEGER UNIQUE"]
        parts += [f"{name} INTEGER DEFAULT {rng.choice(['NULL', '1'])}" for name in ("f", "g")]
        for name in ("f", "g"):
            if rng.random() < 0.75:
                parent = f"own{rng.randrange(count)} ({rng.choice(['id', 'id', 'u'])})"
                parts.append(
                    f"FOREIGN KEY ({name}) REFERENCES {parent} ON DELETE {rng.choice(actions)}"
                    f" ON UPDATE {rng.choice(actions)}"
                    f"{rng.choice(['', ' DEFERRABLE INITIALLY DEFERRED'])}"
                )
        yield f"CREATE TABLE own{table} ({', '.join(parts)}){rng.choice(['', ' WITHOUT ROWID'])}"


def change(rng: random.Random, count: int) -> str:
    table = f"own{rng.randrange(count)}"
    a, b, c = (rng.randrange(1, 7) for _ in range(3))
    f, g = (rng.choice(["NULL", 1, 2, 3, 4]) for _ in range(2))
    insert = f"INSERT INTO {table} VALUES ({a}, {b}, {f}, {g})"
    choices = [
        f"UPDATE {table} SET id = {a} WHERE id = {b}",
        f"UPDATE {table} SET u = {a} WHERE id = {b}",
        f"UPDATE {table} SET f = {f}, g = {g} WHERE id = {a}",
        f"DELETE FROM {table} WHERE id IN ({a}, {b})",
        f"UPDATE {table} SET id = id + 10, u = u + 10",
        f"UPDATE {table} SET id = id - 10 WHERE id > 10",
        f"INSERT INTO {table} (id, u) VALUES ({a}, {b})"
        f" ON CONFLICT (u) DO UPDATE SET id = {c}, f = {f}",
    ]
    return rng.choice([insert, insert, insert, *choices])


def failure(work: Callable[[], Any]) -> type[Exception] | None:
    try:
        work()
    except (IntegrityError, sqlite3.IntegrityError):
        return IntegrityError
    except Exception as error:
        return type(error)
    return None


@pytest.mark.django_db(transaction=True)
@sweep_seeds(12, quick=4)
def test_foreign_key_actions_match_stock_sqlite(seed: int, request: pytest.FixtureRequest) -> None:
    request.addfinalizer(drop)
    rng = random.Random(seed)
    for _ in range(6):
        drop()
        count = rng.randrange(1, TABLES + 1)
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as stock:
            stock.execute("PRAGMA foreign_keys = ON")
            with transaction.atomic():
                for statement in schema(rng, count):
                    stock.execute(statement)
                    raw(statement)
            for _ in range(25):
                sql = change(rng, count)
                expected = failure(lambda sql=sql: stock.execute(sql))
                if stock.execute("PRAGMA foreign_key_check").fetchall():
                    # SQLite itself sometimes violates a foreign key when an INSERT becomes an
                    # UPDATE.
                    break
                assert failure(lambda sql=sql: raw(sql)) == expected, sql
                for table in range(count):
                    query = f"SELECT * FROM own{table} ORDER BY id"
                    assert raw(query) == stock.execute(query).fetchall(), sql
