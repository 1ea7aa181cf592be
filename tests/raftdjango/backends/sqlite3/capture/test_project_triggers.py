"""A project's triggers take effect once, with the same result on every node."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable
from contextlib import closing, nullcontext

import pytest
from django.db import DatabaseError, IntegrityError, connection, models, transaction
from django.test import TestCase
from django.test.utils import isolate_apps

from raftdjango.exceptions import NotReplicable
from raftdjango.formats.entries import Insert
from tests.raftdjango.backends.sqlite3.capture.project_triggers import (
    ProjectTriggers,
    rows_elsewhere,
    unverified,
)
from tests.support.backend.helpers import elsewhere, entries, far_key, raw, together
from tests.support.backend.models import Account, Booking
from tests.support.flushing import dropping_new_objects

AUDIT = (
    "CREATE TABLE audit (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, at TEXT)",
    "CREATE TRIGGER audited AFTER INSERT ON backend_account BEGIN"
    " INSERT INTO audit (name, at) VALUES (NEW.name, datetime('now') || random()); END",
)


class TestAudit(ProjectTriggers):
    schema = AUDIT

    def test_audit_trigger_fires_once_per_row(self) -> None:
        with entries() as made:
            Account.objects.create(name="ada")
        assert [type(operation) for operation in made[0].operations] == [Insert, Insert]
        assert raw("SELECT name FROM audit") == [("ada",)]
        assert rows_elsewhere("SELECT * FROM audit") == raw("SELECT * FROM audit")

    def test_an_audit_trigger_fires_once_per_row_in_a_block(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="ada")
            assert raw("SELECT name FROM audit") == [("ada",)]
            Account.objects.bulk_create([Account(name="bob"), Account(name="cy")])
        assert rows_elsewhere("SELECT name FROM audit ORDER BY id") == [("ada",), ("bob",), ("cy",)]


class TestUpdatedAt(ProjectTriggers):
    """A common trigger: it changes the row that fires it."""

    schema = (
        "CREATE TRIGGER touched AFTER UPDATE ON backend_account FOR EACH ROW WHEN NEW.balance > 0 -- some"
        "\nBEGIN UPDATE backend_account SET name = NEW.name || '!' WHERE id = NEW.id; END",
    )

    def setUp(self) -> None:
        super().setUp()
        self.account = Account.objects.create(name="ada")

    def name(self) -> str:
        (found,) = rows_elsewhere("SELECT name FROM backend_account")
        return str(found[0])

    def test_trigger_fires_once_for_each_update(self) -> None:
        Account.objects.filter(pk=self.account.pk).update(balance=1)
        assert self.name() == "ada!"
        Account.objects.update(balance=2)
        assert self.name() == "ada!!"
        Account.objects.update(balance=0)
        assert self.name() == "ada!!"

    def test_a_block_sees_what_a_trigger_changed_in_its_row(self) -> None:
        with transaction.atomic():
            self.account.balance = 5
            self.account.save()
            self.account.refresh_from_db()
            assert self.account.name == "ada!"
            self.account.balance = 6
            self.account.save()
        assert self.name() == "ada!!"

    def test_replace_works_on_a_table_with_a_trigger(self) -> None:
        raw("REPLACE INTO backend_account (id, name, balance) VALUES (%s, 'ada', 7)", [far_key()])
        assert rows_elsewhere("SELECT name, balance FROM backend_account") == [("ada", 7)]
        Account.objects.update(balance=8)
        assert self.name() == "ada!"

    def test_a_dropped_trigger_no_longer_fires(self) -> None:
        Account.objects.update(balance=1)
        raw("DROP TRIGGER touched")
        raw("REPLACE INTO backend_account (id, name, balance) VALUES (%s, 'ada!', 7)", [far_key()])
        assert rows_elsewhere("SELECT name, balance FROM backend_account") == [("ada!", 7)]


class TestChecks(ProjectTriggers):
    schema = (
        "CREATE TRIGGER bounded BEFORE INSERT ON backend_booking"
        " WHEN (SELECT count(*) FROM backend_booking WHERE account_id = NEW.account_id) >= 2"
        " BEGIN SELECT RAISE(ABORT, 'booked out'); END",
    )

    def test_checking_trigger_rejects_rows_locally(self) -> None:
        account = Account.objects.create(name="ada")
        Booking.objects.create(account=account)
        Booking.objects.create(account=account)
        with pytest.raises(IntegrityError, match="booked out"):
            Booking.objects.create(account=account)
        with transaction.atomic(), pytest.raises(IntegrityError, match="booked out"):
            with transaction.atomic():
                Booking.objects.create(account=account)
        assert Booking.objects.count() == 2

    def test_checking_trigger_holds_for_concurrent_writers(self) -> None:
        """The trigger sees rows that the application process could not see yet."""
        account = Account.objects.create(name="ada")

        def book(_: int) -> bool:
            try:
                Booking.objects.create(account=account)
            except IntegrityError:
                return False
            return True

        assert together(book, 6).count(True) == 2
        assert elsewhere(Booking.objects.count) == 2


class TestChecksThatNodesCannotRepeat(ProjectTriggers):
    """Each check passes on stock SQLite, but would fail if the appliers ran it again."""

    schema = (
        *AUDIT,
        "CREATE VIEW clock AS SELECT datetime('now') AS now",
        "CREATE TRIGGER lucky BEFORE INSERT ON backend_account WHEN random() IS NULL"
        " BEGIN SELECT RAISE(ABORT, 'unlucky'); END",
        "CREATE TRIGGER timely BEFORE INSERT ON backend_account"
        " BEGIN SELECT RAISE(ABORT, 'too early') FROM clock WHERE now < '2000'; END",
    )

    def test_checks_may_read_random_numbers_and_the_clock(self) -> None:
        Account.objects.create(name="ada")
        assert rows_elsewhere("SELECT name FROM audit") == [("ada",)]


class TestCascades(ProjectTriggers):
    schema = (
        "CREATE TABLE parent (id INTEGER PRIMARY KEY)",
        "CREATE TABLE child (id INTEGER PRIMARY KEY, parent REFERENCES parent ON DELETE CASCADE)",
        "CREATE TABLE gone (id INTEGER PRIMARY KEY AUTOINCREMENT, child INTEGER)",
        "CREATE TRIGGER leaves AFTER DELETE ON child BEGIN"
        " INSERT INTO gone (child) VALUES (OLD.id); END",
        "INSERT INTO parent VALUES (1), (2)",
        "INSERT INTO child VALUES (1, 1), (2, 1), (3, 2)",
    )

    @isolate_apps("tests.support.backend")
    def test_a_cascade_fires_triggers(self) -> None:
        class Parent(models.Model):
            class Meta:
                app_label = "backend"
                db_table = "parent"
                managed = False

        Parent.objects.filter(pk=1)._raw_delete(using="default")
        assert rows_elsewhere("SELECT child FROM gone ORDER BY child") == [(1,), (2,)]
        assert rows_elsewhere("SELECT id FROM child") == [(3,)]


class TestViews(ProjectTriggers):
    schema = (
        "CREATE VIEW rich AS SELECT * FROM backend_account WHERE balance > 100",
        "CREATE TRIGGER enrich INSTEAD OF INSERT ON rich BEGIN"
        " INSERT INTO backend_account (id, name, balance) VALUES (NEW.id, NEW.name, 1000); END",
    )

    def test_view_is_writable_through_its_instead_of_trigger(self) -> None:
        raw("INSERT INTO rich (id, name) VALUES (%s, 'ada')", [far_key()])
        assert rows_elsewhere("SELECT name, balance FROM rich") == [("ada", 1000)]
        with pytest.raises(DatabaseError, match="cannot modify rich"):
            raw("DELETE FROM rich")


class TestSchemaChanges(ProjectTriggers):
    schema = AUDIT

    def test_a_renamed_table_keeps_its_triggers(self) -> None:
        raw("ALTER TABLE audit RENAME TO log")
        raw("ALTER TABLE log RENAME COLUMN name TO who")
        Account.objects.create(name="ada")
        assert rows_elsewhere("SELECT who FROM log") == [("ada",)]

    def test_a_trigger_fires_in_the_block_that_creates_it(self) -> None:
        with transaction.atomic():
            raw("DROP TRIGGER audited")
            Account.objects.create(name="ada")
            raw(AUDIT[1])
            Account.objects.create(name="bob")
        assert rows_elsewhere("SELECT name FROM audit") == [("bob",)]

    def test_flush_fires_no_triggers(self) -> None:
        raw(
            "CREATE TRIGGER left AFTER DELETE ON backend_account BEGIN"
            " INSERT INTO audit (name) VALUES ('left'); END"
        )
        Account.objects.create(name="ada")
        connection.ops.execute_sql_flush(['DELETE FROM "audit"', 'DELETE FROM "backend_account"'])
        assert rows_elsewhere("SELECT * FROM audit") == []


class TestOtherMachines(ProjectTriggers):
    schema = AUDIT

    def test_concurrent_writers_give_audit_rows_unique_keys(self) -> None:
        def create(number: int) -> None:
            for count in range(5):
                Account.objects.create(name=f"{number} {count}")
            with transaction.atomic():
                Account.objects.bulk_create([Account(name=f"{number} b{n}") for n in range(20)])

        together(create, 4)
        assert rows_elsewhere("SELECT count(DISTINCT name), count(*) FROM audit") == [(100, 100)]


class TestSharedCounter(ProjectTriggers):
    schema = (
        "CREATE TABLE counted (day TEXT PRIMARY KEY, count INTEGER)",
        "CREATE TRIGGER counts AFTER INSERT ON backend_account BEGIN"
        " INSERT INTO counted VALUES ('today', 1) ON CONFLICT (day) DO UPDATE SET count = count + 1; END",
    )

    def test_concurrent_writers_lose_no_counter_update(self) -> None:
        def create(number: int) -> None:
            for count in range(10):
                Account.objects.create(name=f"{number} {count}")
                with transaction.atomic():
                    Account.objects.create(name=f"{number} a{count}")
                    Account.objects.create(name=f"{number} b{count}")

        together(create, 4)
        assert rows_elsewhere("SELECT * FROM counted") == [("today", 120)]


class TestInsideOfTestCases(TestCase):
    """In a TestCase, the application and the applier share one connection."""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        for sql in AUDIT:
            raw(sql)

    def test_a_trigger_fires_once_in_a_test_case(self) -> None:
        Account.objects.create(name="ada")
        with transaction.atomic():
            Account.objects.create(name="bob")
            assert raw("SELECT count(*) FROM audit") == [(2,)]
        assert raw("SELECT name FROM audit") == [("ada",), ("bob",)]


class TestWithoutVerifyMode(TestInsideOfTestCases):
    """The same tests without verify mode, in which nothing is captured."""

    @classmethod
    def setUpClass(cls) -> None:
        cls.enterClassContext(unverified())
        super().setUpClass()


class TestRejectedTriggers(ProjectTriggers):
    schema = ("CREATE VIRTUAL TABLE found USING fts5 (name)",)

    def assert_rejected(self, body: str, match: str) -> None:
        sql = f"CREATE TRIGGER mine AFTER INSERT ON backend_account BEGIN {body}; END"
        with pytest.raises(NotReplicable, match=f'"mine".*{match}'):
            raw(sql)
        assert not rows_elsewhere("SELECT 1 FROM sqlite_master WHERE name = 'mine'")

    def test_nondeterministic_value_in_a_full_text_write_is_rejected(self) -> None:
        for value in ("random()", "datetime('now')", "CURRENT_TIMESTAMP", "REGEXP('a', NEW.name)"):
            self.assert_rejected(
                f"INSERT INTO found (name) VALUES ({value})", "Store the value in a column"
            )

    def test_trigger_writing_full_text_and_ordinary_tables_is_rejected(self) -> None:
        self.assert_rejected(
            "INSERT INTO found (name) VALUES (NEW.name); UPDATE OR IGNORE backend_tag SET slug = 'x'",
            'virtual table "found".*"backend_tag".*Split it into two triggers',
        )

    def test_instead_of_trigger_writing_a_full_text_table_is_rejected(self) -> None:
        raw("CREATE VIEW names AS SELECT name FROM backend_account")
        with pytest.raises(NotReplicable, match=r'"mine".*underlying table'):
            raw(
                "CREATE TRIGGER mine INSTEAD OF INSERT ON names BEGIN"
                " INSERT INTO found VALUES (NEW.name); END"
            )

    def test_trigger_filling_a_full_text_table_needs_an_order(self) -> None:
        fill = "DELETE FROM found; INSERT INTO found (name) SELECT slug FROM backend_tag"
        sql = "CREATE TRIGGER mine AFTER INSERT ON backend_account BEGIN {}; END"
        with pytest.raises(NotReplicable, match=r'"found" in no particular order'):
            raw(sql.format(fill))
        raw(sql.format(f"{fill} ORDER BY slug"))

    def test_trigger_using_connection_state_is_rejected(self) -> None:
        self.assert_rejected(
            "UPDATE backend_tag SET slug = last_insert_rowid()", "last_insert_rowid"
        )

    def test_trigger_with_or_replace_is_rejected(self) -> None:
        self.assert_rejected("INSERT OR REPLACE INTO backend_tag VALUES ('x')", "DO UPDATE")

    def test_temporary_triggers_and_triggers_on_system_tables_are_rejected(self) -> None:
        with pytest.raises(NotReplicable, match="raftdjango_state"):
            raw("CREATE TRIGGER mine AFTER UPDATE ON raftdjango_state BEGIN SELECT 1; END")
        with pytest.raises(NotReplicable):
            raw("CREATE TEMP TRIGGER mine AFTER INSERT ON backend_account BEGIN SELECT 1; END")

    def test_trigger_created_before_its_full_text_table_fails_the_write(self) -> None:
        raw(
            "CREATE TRIGGER early AFTER INSERT ON backend_account BEGIN"
            " INSERT INTO later (name) VALUES (NEW.name); END"
        )
        raw("CREATE VIRTUAL TABLE later USING fts5 (name)")
        with pytest.raises(NotReplicable, match=r'"early" writes to .*"later".*create it again'):
            Account.objects.create(name="ada")


TABLES = (
    "CREATE TABLE trig_item (id INTEGER PRIMARY KEY, u INTEGER UNIQUE, n INTEGER, t TEXT DEFAULT '')",
    "CREATE TABLE trig_part (id INTEGER PRIMARY KEY, n INTEGER,"
    " item INTEGER REFERENCES trig_item ON DELETE CASCADE ON UPDATE CASCADE)",
    "CREATE TABLE trig_log (id INTEGER PRIMARY KEY AUTOINCREMENT, what TEXT, ref INTEGER, n INTEGER)",
    "CREATE TABLE trig_sum (n INTEGER PRIMARY KEY, count INTEGER)",
    "CREATE VIEW trig_view AS SELECT id, n FROM trig_item",
    "CREATE VIRTUAL TABLE trig_find USING fts5 (t)",
    "CREATE VIRTUAL TABLE trig_seen USING fts5 (t)",
)
LOG = "INSERT INTO trig_log (what, ref, n) VALUES"
SEEN = "INSERT INTO trig_seen VALUES"
TRIGGERS = (
    f"AFTER INSERT ON trig_item BEGIN {LOG} ('in', NEW.id, NEW.n); END",
    f"BEFORE INSERT ON trig_item WHEN NEW.n > 3 BEGIN {LOG} ('before', NEW.id, NEW.n); END",
    f"AFTER UPDATE ON trig_item BEGIN {LOG} ('from', OLD.id, OLD.n), ('to', NEW.id, NEW.n); END",
    f"AFTER UPDATE OF n ON trig_item BEGIN {LOG} ('n', NEW.id, NEW.n); END",
    f"AFTER DELETE ON trig_item BEGIN {LOG} ('out', OLD.id, OLD.n); END",
    f"BEFORE DELETE ON trig_part BEGIN {LOG} ('part', OLD.id, OLD.n); END",
    "AFTER UPDATE ON trig_item BEGIN UPDATE trig_item SET t = NEW.t || 'x' WHERE id = NEW.id; END",
    "AFTER INSERT ON trig_item BEGIN UPDATE trig_item SET t = 'new' WHERE id = NEW.id; END",
    "AFTER INSERT ON trig_item BEGIN INSERT INTO trig_sum VALUES (NEW.n, 1)"
    " ON CONFLICT (n) DO UPDATE SET count = count + 1; END",
    "AFTER INSERT ON trig_item BEGIN INSERT OR IGNORE INTO trig_part VALUES (NEW.id, 0, NEW.id); END",
    "AFTER UPDATE ON trig_part BEGIN UPDATE trig_item SET n = n + 1 WHERE id = NEW.item; END",
    "AFTER DELETE ON trig_part BEGIN DELETE FROM trig_sum WHERE n = OLD.n; END",
    "BEFORE INSERT ON trig_item WHEN NEW.n = 5 BEGIN SELECT RAISE(ABORT, 'five'); END",
    "BEFORE INSERT ON trig_item WHEN NEW.n = 4 BEGIN SELECT RAISE(IGNORE); END",
    "AFTER UPDATE ON trig_item WHEN NEW.n = 5 BEGIN SELECT RAISE(FAIL, 'five'); END",
    "INSTEAD OF INSERT ON trig_view BEGIN INSERT INTO trig_item (id, n) VALUES (NEW.id, NEW.n); END",
    "INSTEAD OF DELETE ON trig_view BEGIN DELETE FROM trig_item WHERE id = OLD.id; END",
    "AFTER INSERT ON trig_log BEGIN INSERT INTO trig_find (rowid, t) VALUES (NEW.id, NEW.what); END",
    f"AFTER INSERT ON trig_log WHEN NEW.n < 3 BEGIN {LOG} ('again', NEW.ref, NEW.n + 1); END",
    f"AFTER UPDATE ON trig_item BEGIN {SEEN} ('any ' || NEW.id); END",
    f"AFTER UPDATE OF n ON trig_item BEGIN {SEEN} ('n ' || NEW.id); END",
    f"BEFORE UPDATE OF u, id ON trig_item BEGIN {SEEN} ('u ' || NEW.id); END",
    f"AFTER UPDATE OF item ON trig_part BEGIN {SEEN} ('item ' || NEW.id); END",
    f"AFTER DELETE ON trig_item BEGIN {SEEN} ('out ' || OLD.id); END",
)
CONTENTS = (
    "SELECT * FROM trig_item ORDER BY id",
    "SELECT * FROM trig_part ORDER BY id",
    "SELECT * FROM trig_sum ORDER BY n",
    "SELECT * FROM trig_seen ORDER BY t",
    "SELECT what, ref, n FROM trig_log ORDER BY id",
    "SELECT what, ref FROM trig_log WHERE id IN"
    " (SELECT rowid FROM trig_find WHERE trig_find MATCH 'in OR out OR again') ORDER BY id",
)


def some_triggers(rng: random.Random) -> list[str]:
    """Choose random triggers.

    RAISE(FAIL) is never combined with writes to `trig_seen`, because it stops other triggers only
    in the local transaction.
    """
    chosen = rng.sample(TRIGGERS, rng.randrange(1, 10))
    is_stopped = any("RAISE(FAIL" in sql for sql in chosen)
    return [sql for sql in chosen if not (is_stopped and SEEN in sql)]


def change(rng: random.Random) -> str:
    a, b, c = (rng.randrange(1, 7) for _ in range(3))
    return rng.choice(
        [
            f"INSERT INTO trig_item (id, u, n) VALUES ({a}, {b}, {c})",
            f"INSERT INTO trig_item (id, u, n) VALUES ({a}, {b}, {c}), ({a + 7}, {b + 7}, {a})",
            f"INSERT OR IGNORE INTO trig_item (id, u, n) VALUES ({a}, {b}, {c}), ({b}, {a}, {b})",
            f"REPLACE INTO trig_item (id, u, n) VALUES ({a}, {b}, {c})",
            f"INSERT INTO trig_item (id, u, n) VALUES ({a}, {b}, {c})"
            f" ON CONFLICT (u) DO UPDATE SET n = {a}",
            f"INSERT INTO trig_part SELECT id + 20, {c}, id FROM trig_item WHERE n > {b}",
            f"INSERT INTO trig_view VALUES ({a}, {b})",
            f"UPDATE trig_item SET n = {a} WHERE u = {b}",
            "UPDATE trig_item SET n = n + 1",
            f"UPDATE trig_item SET {rng.choice(['n = n', 'u = u', 't = t', 'id = id, n = n'])}",
            f"UPDATE OR REPLACE trig_item SET {rng.choice(['id', 'u'])} = {a} WHERE n > {b}",
            f"UPDATE trig_item SET id = id + 20 WHERE id = {a}",
            f"UPDATE trig_part SET n = {a} WHERE item < {b}",
            f"DELETE FROM trig_item WHERE id = {a}",
            f"DELETE FROM trig_view WHERE n = {a}",
            f"DELETE FROM trig_part WHERE n = {a}",
        ]
    )


def failure(work: Callable[[], object]) -> str:
    """Call `work`, and return its error message, or "" if it succeeds."""
    try:
        work()
    except (sqlite3.Error, DatabaseError) as error:
        return str(error)
    return ""


def execute_in_savepoint(stock: sqlite3.Connection, sql: str) -> None:
    """Execute the statement in a savepoint, as an inner `atomic()` block does."""
    stock.execute("SAVEPOINT inner")
    try:
        stock.execute(sql)
    except sqlite3.Error:
        stock.execute("ROLLBACK TO inner")
        raise
    finally:
        stock.execute("RELEASE inner")


class TestAsStockSqlite(ProjectTriggers):
    """Compares random triggers and writes with stock SQLite, inside and outside transactions."""

    @pytest.mark.extended
    def test_all_kinds_of_triggers_match_stock_sqlite(self) -> None:
        for seed in range(12):
            rng = random.Random(seed)
            with (
                dropping_new_objects(),
                closing(sqlite3.connect(":memory:", isolation_level=None)) as stock,
            ):
                stock.execute("PRAGMA foreign_keys = ON")
                chosen = some_triggers(rng)
                triggers = (f"CREATE TRIGGER trig{n} {sql}" for n, sql in enumerate(chosen))
                with transaction.atomic():
                    for sql in (*TABLES, *triggers):
                        stock.execute(sql)
                        raw(sql)
                self.compare(rng, stock, chosen)

    def compare(self, rng: random.Random, stock: sqlite3.Connection, triggers: list[str]) -> None:
        for _ in range(12):
            changes = [change(rng) for _ in range(rng.choice([1, 1, 3]))]
            if len(changes) == 1:
                self.both(stock, changes[0], triggers)
            else:
                stock.execute("BEGIN")
                with transaction.atomic():
                    for sql in changes:
                        self.both(stock, sql, triggers)
                stock.execute("COMMIT")
            expected = [stock.execute(query).fetchall() for query in CONTENTS]
            assert elsewhere(lambda: list(map(raw, CONTENTS))) == expected, (changes, triggers)

    def both(self, stock: sqlite3.Connection, sql: str, triggers: list[str]) -> None:
        in_block = stock.in_transaction
        expected = failure(
            lambda: execute_in_savepoint(stock, sql) if in_block else stock.execute(sql)
        )
        with transaction.atomic() if in_block else nullcontext():
            found = failure(lambda: raw(sql))
            transaction.set_rollback(bool(found)) if in_block else None
        # A write to a view without a trigger fails in both, but with different messages.
        both_reject_view = (
            "is a view" in found or "Writes to the view" in found
        ) and "is a view" in expected
        assert found == expected or both_reject_view, (found, expected, sql, triggers)
