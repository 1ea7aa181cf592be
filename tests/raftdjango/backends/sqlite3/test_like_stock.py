"""Writes that row images cannot fully describe give the same results as on stock SQLite."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import TextField
from django.db.models.functions import Cast

from raftdjango.exceptions import NotReplicable
from tests.raftdjango.backends.sqlite3.capture.project_triggers import unverified
from tests.support.backend.helpers import elsewhere, entries, kinds, raw
from tests.support.backend.models import Account, Booking, Reading
from tests.support.flushing import dropping_new_objects

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ITEM = "CREATE TABLE item (id INTEGER PRIMARY KEY AUTOINCREMENT, a TEXT UNIQUE, b TEXT)"
SCHEMA = (
    "CREATE TABLE part (id INTEGER PRIMARY KEY, item REFERENCES item ON DELETE CASCADE)",
    "CREATE TABLE log (id INTEGER PRIMARY KEY AUTOINCREMENT, what)",
    "CREATE VIRTUAL TABLE seen USING fts5 (what)",
    "INSERT INTO item VALUES (1, 'x', 'p'), (2, 'y', 'p'), (3, 'z', 'q')",
    "INSERT INTO part VALUES (1, 1), (2, 3)",
)
CONTENTS = (
    "SELECT id, typeof(a), hex(a), typeof(b), hex(b) FROM item ORDER BY id",
    "SELECT * FROM part ORDER BY id",
    "SELECT id, hex(what) FROM log ORDER BY id",
    "SELECT hex(what) FROM seen ORDER BY 1",
    "SELECT * FROM sqlite_sequence WHERE name IN ('item', 'log') ORDER BY name",
)
BAD = "CAST(x'61ff' AS TEXT)"


def trigger(event: str, into: str, what: str) -> str:
    name = f"{event} {into} {what}"
    return f'CREATE TRIGGER "{name}" {event} BEGIN INSERT INTO {into} (what) VALUES ({what}); END'


ON_DELETE = (
    trigger("AFTER DELETE ON item", "log", "OLD.a"),
    trigger("BEFORE DELETE ON item", "seen", "OLD.a"),
    trigger("AFTER DELETE ON part", "log", "OLD.id"),
    trigger("AFTER INSERT ON item", "log", "'in ' || NEW.a"),
)
REPLACES = (
    "INSERT OR REPLACE INTO item (a) VALUES ('x')",
    "SELECT last_insert_rowid(), changes()",
    "REPLACE /* two rows */ INTO item VALUES (2, 'z', NULL)",
    "UPDATE OR REPLACE item SET a = 'x' WHERE id = 2",
    "DELETE FROM item",
)
CASES: dict[str, tuple[tuple[str, ...], tuple[str, ...]]] = {
    "backfill": (
        (ITEM, trigger("AFTER UPDATE ON item", "seen", "NEW.a")),
        ("UPDATE item SET a = a", "UPDATE item SET b = 'p'"),
    ),
    "assigned columns": (
        (
            ITEM,
            trigger("AFTER UPDATE OF a ON item", "seen", "'a ' || NEW.id"),
            trigger("BEFORE UPDATE OF [B], id ON item", "seen", "'b ' || NEW.id"),
            trigger("AFTER UPDATE ON item", "seen", "'any ' || NEW.id"),
        ),
        (
            "UPDATE item SET a = a WHERE id = 1",
            "UPDATE item SET b = b WHERE id = 1",
            "UPDATE item SET a = a, b = 'new'",
            "INSERT INTO item (id) VALUES (2) ON CONFLICT (id) DO UPDATE SET id = id",
        ),
    ),
    "assigned by a trigger, or in vain": (
        (
            ITEM,
            trigger("AFTER UPDATE OF a ON item", "seen", "NEW.id"),
            "CREATE TRIGGER touch AFTER UPDATE ON part BEGIN"
            " UPDATE item SET a = a WHERE id = NEW.item; UPDATE item SET b = b; END",
        ),
        ("UPDATE OR IGNORE item SET a = 'x'", "UPDATE item SET b = b", "UPDATE part SET id = id"),
    ),
    "replace": ((ITEM, *ON_DELETE), REPLACES),
    "replace with recursion": ((ITEM, *ON_DELETE, "PRAGMA recursive_triggers = ON"), REPLACES),
    "replace by the table's clause": (
        (ITEM.replace("UNIQUE", "UNIQUE ON CONFLICT REPLACE"), *ON_DELETE),
        ("INSERT INTO item (a) VALUES ('x')", "UPDATE item SET a = 'z' WHERE id = 2"),
    ),
    "replace where deleting is forbidden": (
        (ITEM, "CREATE TRIGGER stays BEFORE DELETE ON item BEGIN SELECT RAISE(ABORT, 'no'); END"),
        REPLACES[:-1],
    ),
    "replace with a trigger that would fire itself": (
        (
            ITEM,
            "CREATE TRIGGER touch AFTER UPDATE ON item BEGIN"
            " UPDATE item SET b = b || '!' WHERE id = NEW.id; END",
        ),
        ("UPDATE OR REPLACE item SET a = 'x' WHERE id = 2", "UPDATE item SET b = 'or replace'"),
    ),
    "replace by what the row in the way was before": (
        (ITEM, *ON_DELETE, "DELETE FROM part"),
        (
            "UPDATE OR REPLACE item SET id = 1, a = iif(id = 1, 'new', 'x') WHERE id < 3",
            "UPDATE item SET b = 'r'",
        ),
    ),
    "text that is no UTF-8": (
        (ITEM, *ON_DELETE, trigger("AFTER UPDATE OF b ON item", "seen", "NEW.b")),
        (
            f"UPDATE item SET b = {BAD} WHERE id < 3",
            f"INSERT INTO item (a, b) VALUES ({BAD}, x'61ff')",
            "UPDATE item SET a = 'other', b = b WHERE id = 1",
            "UPDATE item SET a = a",
            "UPDATE item SET b = CAST(b AS BLOB) WHERE id = 2",
            "REPLACE INTO item VALUES (1, 'x', NULL)",
            "DELETE FROM item WHERE id = 4",
        ),
    ),
}


def alone(statements: tuple[str, ...], execute: Callable[[str], object]) -> None:
    for sql in statements:
        execute(sql)


@transaction.atomic
def in_a_block(statements: tuple[str, ...], execute: Callable[[str], object]) -> None:
    for sql in statements:
        execute(sql)


@transaction.atomic
def replayed(statements: tuple[str, ...], execute: Callable[[str], object]) -> None:
    for sql in statements:
        execute(sql)
        connection.replication.transaction.yield_lock()


@pytest.fixture
def own_tables(transactional_db: None) -> Iterator[None]:
    with dropping_new_objects():
        yield


def contents() -> dict[str, object]:
    return {query: raw(query) for query in CONTENTS}


def compare(case: str, way: Any, read: Callable[[], object]) -> None:
    (table, *rest), statements = CASES[case]
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as stock:
        stock.execute("PRAGMA foreign_keys = ON")

        def execute(sql: str) -> None:
            assert (raw(sql) or []) == stock.execute(sql).fetchall(), sql

        in_a_block((table, *SCHEMA, *rest), execute)
        way(statements, execute)
        assert read() == {query: stock.execute(query).fetchall() for query in CONTENTS}


@pytest.mark.usefixtures("own_tables")
@pytest.mark.parametrize("way", [alone, in_a_block, replayed])
@pytest.mark.parametrize("case", CASES)
def test_nodes_have_the_rows_of_stock_sqlite(case: str, way: Any) -> None:
    compare(case, way, lambda: elsewhere(contents))


@pytest.mark.django_db
@pytest.mark.parametrize("way", [alone, in_a_block])
@pytest.mark.parametrize("case", CASES)
def test_test_case_has_the_rows_of_stock_sqlite(case: str, way: Any) -> None:
    compare(case, way, contents)


@pytest.mark.django_db
@pytest.mark.parametrize("case", CASES)
def test_unverified_test_case_has_the_rows_of_stock_sqlite(case: str) -> None:
    with unverified():
        compare(case, alone, contents)


@pytest.mark.usefixtures("own_tables")
def test_replace_that_fires_no_trigger_is_sent_as_rows() -> None:
    for sql in (ITEM, SCHEMA[1], SCHEMA[3], trigger("AFTER DELETE ON log", "log", "1")):
        raw(sql)
    with entries() as made:
        raw("REPLACE INTO item (a) VALUES ('x')")
    assert kinds(*made) == ["Delete", "Insert"]


@pytest.mark.usefixtures("own_tables")
def test_update_that_deletes_its_own_row_is_rejected() -> None:
    """The entry would have no row left with which to replace the conflicting row."""
    raw("CREATE TABLE item (id INTEGER PRIMARY KEY, a UNIQUE, b REFERENCES item ON DELETE CASCADE)")
    for sql in (SCHEMA[1], ON_DELETE[0], "INSERT INTO item VALUES (1, 'x', NULL), (2, 'y', 1)"):
        raw(sql)
    with pytest.raises(NotReplicable, match="Delete the conflicting row first"):
        raw("UPDATE OR REPLACE item SET a = 'x' WHERE id = 2")
    assert raw("SELECT id FROM item ORDER BY id") == [(1,), (2,)]


@pytest.mark.usefixtures("own_tables")
def test_constraint_honors_case_sensitive_like() -> None:
    def insert() -> None:
        raw("PRAGMA case_sensitive_like = ON")
        with pytest.raises(IntegrityError, match="CHECK"):
            raw('INSERT INTO "item" ("id", "a") VALUES (%s, %s)', (1, "X"))

    raw("CREATE TABLE item (id INTEGER PRIMARY KEY, a TEXT CHECK (a LIKE 'x'))")
    elsewhere(insert)


FOLLOWS = (
    "CREATE TABLE part (id INTEGER PRIMARY KEY, what, item REFERENCES item"
    " ON DELETE CASCADE ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED)"
)


@pytest.mark.usefixtures("own_tables")
def test_children_follow_a_row_that_replaces_another() -> None:
    for sql in (ITEM, FOLLOWS, SCHEMA[1], SCHEMA[3], ON_DELETE[0]):
        raw(sql)
    raw("INSERT INTO part (id, item) VALUES (1, 1), (2, 2)")
    raw("UPDATE OR REPLACE item SET id = 1 WHERE id = 2")
    assert elsewhere(lambda: raw("SELECT id, item FROM part")) == [(2, 1)]


@pytest.mark.usefixtures("own_tables")
@pytest.mark.parametrize(
    "follows", [FOLLOWS, FOLLOWS.replace("ON UPDATE CASCADE", "")], ids=["actions", "none"]
)
def test_deferred_foreign_keys_are_checked(follows: str) -> None:
    for sql in (ITEM, follows, SCHEMA[1], ON_DELETE[2]):
        raw(sql)
    for sql in ("REPLACE INTO part VALUES (1, '', 7)", f"INSERT INTO part VALUES (1, {BAD}, 7)"):
        with pytest.raises(IntegrityError, match="FOREIGN KEY"):
            raw(sql)
    raw(SCHEMA[2])
    with pytest.raises(IntegrityError, match="FOREIGN KEY"), transaction.atomic():
        raw("INSERT INTO seen VALUES ('x')")
        raw("INSERT INTO part VALUES (1, '', 7)")
    assert raw("SELECT id FROM part") == []


@pytest.mark.django_db(transaction=True)
def test_cast_can_store_invalid_utf8() -> None:
    key = Reading.objects.create(data=b"\xff").pk
    assert Reading.objects.update(text=Cast("data", TextField())) == 1
    assert Reading.objects.filter(pk=key).update(number=2) == 1
    stored = "SELECT typeof(text), hex(text), doubled FROM backend_reading"
    assert elsewhere(lambda: raw(stored)) == [("text", "FF", 4)]
    assert Reading.objects.all().delete()[0] == 1


@pytest.mark.usefixtures("own_tables")
def test_row_with_invalid_utf8_can_be_updated_and_deleted() -> None:
    """The applier reads a row that has foreign keys before it changes the row."""
    booking = Booking.objects.create(account=Account.objects.create(name="ada"))
    raw("CREATE TABLE item (id INTEGER PRIMARY KEY)")
    raw(f"UPDATE backend_booking SET note = {BAD}")
    raw(f"UPDATE backend_account SET name = {BAD}")
    assert Booking.objects.filter(pk=booking.pk).update(amount=3) == 1
    raw("DROP TABLE item")
    assert elsewhere(lambda: raw("SELECT amount, hex(note) FROM backend_booking")) == [(3, "61FF")]
    for model in (Booking, Account):
        assert (
            model.objects.filter(pk=model.objects.values_list("pk").get()[0])._raw_delete("default")
            == 1
        )


@pytest.mark.usefixtures("own_tables")
def test_keys_may_contain_invalid_utf8() -> None:
    raw("CREATE TABLE item (a TEXT PRIMARY KEY, b)")
    raw("CREATE TABLE part (id INTEGER PRIMARY KEY, item REFERENCES item ON DELETE CASCADE)")
    raw(f"INSERT INTO item VALUES ({BAD}, 1), (x'61ff', 2)")
    raw(f"INSERT INTO part VALUES (1, {BAD}), (2, x'61ff')")
    raw("UPDATE item SET b = b + 10")
    raw("DELETE FROM item WHERE b = 11")
    assert elsewhere(lambda: raw("SELECT * FROM item, part")) == [(b"a\xff", 12, 2, b"a\xff")]
