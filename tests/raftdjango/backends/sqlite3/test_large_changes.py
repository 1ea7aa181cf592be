"""A large UPDATE or DELETE in a transaction is sent without its rows, with the same effect."""

from __future__ import annotations

import random
import sqlite3
from collections import Counter
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from itertools import count

import pytest
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.models import Case, F, OuterRef, Subquery, TextField, Value, When
from django.db.models.functions import Cast, Concat, Now

from raftdjango.backends.sqlite3 import large_changes, row_requests
from raftdjango.backends.sqlite3.capture.packing import Packer
from raftdjango.backends.sqlite3.transaction_state import TransactionState
from raftdjango.exceptions import TransactionConflict, TransactionTooLarge
from raftdjango.node.write_lock import leader
from raftdjango.transaction import yield_lock
from raftdjango.utils import memory
from tests.support.backend.blind_support import both_ways, committed
from tests.support.backend.block_support import (
    beside,
    create,
    give_way,
    given_way_at,
    has_lock,
    keeper,
    kept_open,
    overtaken,
)
from tests.support.backend.helpers import elsewhere, entries, kinds, raw
from tests.support.backend.large_changes import every_change_is_large
from tests.support.backend.models import Account, Booking
from tests.support.backend.yielding import slow_to_yield
from tests.support.flushing import dropping_new_objects
from tests.support.sweeps import sweep_seeds
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

ROWS = 1_200
NUMBERS = f"WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})"


@pytest.fixture
def ada():
    """An account whose bookings have the amounts 1 to `ROWS`."""
    account = create("ada")
    raw(
        "INSERT INTO backend_booking (account_id, amount, note)"
        f" {NUMBERS} SELECT {account.pk}, i, '' FROM n"
    )
    with slow_to_yield():
        yield account


def amounts():
    return list(Booking.objects.order_by("pk").values_list("amount", flat=True))


def negate():
    return Booking.objects.update(amount=0 - F("amount"))


NEGATED = [-amount for amount in range(1, ROWS + 1)]
NAME = Subquery(Account.objects.filter(pk=OuterRef("account")).values("name"))
BOOKINGS = Booking.objects.all()
OF_ADA = BOOKINGS.filter(account__name="ada")
FORMS = {
    # Each form has the number of operations that describe it.
    "F()": (negate, 1),
    "Case": (lambda: BOOKINGS.update(note=Case(When(note="", then=Value("a")), default="note", output_field=TextField())), 1),
    "Now()": (lambda: BOOKINGS.update(note=Now()), 1),
    "a foreign key": (lambda: BOOKINGS.update(account=Account.objects.get()), 1),
    "a list of keys": (lambda: BOOKINGS.filter(pk__in=[row.pk for row in BOOKINGS.all()]).update(amount=0), 1),
    "delete()": (lambda: BOOKINGS.filter(amount__gt=0).delete()[0], 1),
    "a relation": (lambda: OF_ADA.update(amount=F("amount") + 1), 2),
    "delete() across a relation": (lambda: OF_ADA.delete()[0], 2),
    "a function": (lambda: BOOKINGS.update(note=Concat(Cast("amount", TextField()), "note")), 19),
    "a subquery": (lambda: BOOKINGS.update(note=NAME), 19),
    "raw SQL": (lambda: connection.cursor().execute("update backend_booking set amount = 0").rowcount, 19),
}  # fmt: skip


@both_ways
@pytest.mark.parametrize("form", FORMS)
def test_large_statement_is_sent_without_its_rows(_database, ada, sent, form):
    write, operation_count = FORMS[form]
    with transaction.atomic():
        create("before")
        Account.objects.filter(name="before").delete()
        assert write() == ROWS
        seen = list(BOOKINGS.order_by("pk").values())
        create("after")
    expected = ["Insert", "Delete", *["ChangeWhere"] * operation_count, "Insert"]
    assert kinds(sent[-1]) == expected
    assert sum(change.expected_rows for change in list(sent[-1].operations)[2:-1]) == ROWS
    assert list(BOOKINGS.order_by("pk").values()) == seen


@committed
def test_rows_between_the_listed_keys_are_not_changed(ada, sent):
    """A wrong list would only cause a replay with captured rows, so check the entries too."""
    with transaction.atomic():
        assert OF_ADA.exclude(amount=7).update(amount=0) == ROWS - 1
    assert [kinds(write_set) for write_set in sent] == [["ChangeWhere"] * 2]
    assert [amount for amount in elsewhere(amounts) if amount] == [7]


@committed
def test_small_statements_are_captured_without_any_planning(ada, sent, monkeypatch):
    monkeypatch.delattr(large_changes.LargeChanges, "_plan")
    with transaction.atomic():
        for start in range(0, ROWS, 200):
            BOOKINGS.filter(amount__range=(start + 1, start + 200)).update(note="x")
    assert kinds(*sent) == ["Update"] * ROWS


@committed
def test_batches_of_a_large_delete_are_sent_without_their_rows(sent):
    raw(f"INSERT INTO backend_account (name, balance) {NUMBERS} SELECT i, 0 FROM n")
    raw(
        "INSERT INTO backend_booking (account_id, amount, note) SELECT id, 0, '' FROM backend_account"
    )
    assert Account.objects.all().delete()[0] == 2 * ROWS
    assert kinds(sent[-1]).count("Delete") <= ROWS
    assert elsewhere(lambda: (Account.objects.count(), BOOKINGS.count())) == (0, 0)


@committed
@pytest.mark.parametrize(
    "sql", ["DELETE FROM backend_account", "UPDATE backend_booking SET account_id = 0"]
)
def test_deferred_foreign_key_is_checked_at_the_commit(ada, sent, sql):
    raw(f"INSERT INTO backend_account (name, balance) {NUMBERS} SELECT i, 0 FROM n")
    with (
        pytest.raises(IntegrityError, match=r"^FOREIGN KEY constraint failed$"),
        transaction.atomic(),
    ):
        raw(sql)
    assert set(kinds(sent[-1])) == {"ChangeWhere"}
    assert OF_ADA.count() == ROWS


@committed
def test_large_statement_is_no_schema_change(ada):
    before = raw("SELECT schema_version FROM raftdjango_state")
    transaction.atomic(negate)()
    assert raw("SELECT schema_version FROM raftdjango_state") == before


@committed
def test_same_sql_is_captured_again_when_it_is_small(ada, sent):
    with transaction.atomic():
        BOOKINGS.filter(amount__gt=0).update(note="all")
        BOOKINGS.filter(amount__gt=ROWS - 1).update(note="last")
    with transaction.atomic():
        BOOKINGS.filter(amount__gt=ROWS - 2).update(note="two")
    assert list(map(kinds, sent)) == [["ChangeWhere", "Update"], ["Update", "Update"]]


@committed
def test_statement_can_run_while_a_query_is_being_read(ada):
    with transaction.atomic():
        rows = BOOKINGS.annotate(name=NAME).iterator(chunk_size=10)
        next(rows)
        OF_ADA.update(note="x")
        assert len(list(rows)) == ROWS - 1


@committed
def test_function_of_the_project_is_called_once_for_each_row(ada):
    def update():
        calls = count(1)
        connection.ensure_connection()
        connection.connection.create_function("next_number", 0, calls.__next__)
        raw("UPDATE backend_booking SET amount = -next_number()")

    elsewhere(update)
    assert amounts() == NEGATED


@committed
def test_function_of_the_project_can_execute_a_large_statement(ada):
    def update():
        connection.ensure_connection()
        connection.connection.create_function("negate", 0, negate)
        with transaction.atomic():
            negate()
            BOOKINGS.filter(amount=-1).update(note="x")
            raw("UPDATE backend_account SET balance = negate() + negate()")

    elsewhere(update)
    assert amounts() == NEGATED


@committed
def test_statement_sees_the_row_count_of_the_previous_write(ada):
    with transaction.atomic():
        BOOKINGS.filter(amount__lte=3).update(note="x")
        raw("UPDATE backend_booking SET amount = changes()")
    assert amounts() == [3] * ROWS


@committed
@pytest.mark.parametrize(
    ("key_type", "key"),
    [("text COLLATE NOCASE", "iif(i % 2, 'a', 'B') || i"), ("decimal", "i - (i = 2) / 2.0")],
)
def test_unusual_keys_select_exactly_the_changed_rows(sent, key_type, key):
    with dropping_new_objects():
        raw(f"CREATE TABLE t (id {key_type} PRIMARY KEY, a)")
        raw(f"INSERT INTO t {NUMBERS} SELECT {key}, 0 FROM n UNION ALL SELECT 2, 7")
        sent.clear()
        transaction.atomic(raw)("UPDATE t SET a = 1 WHERE a = 0")
        assert len(sent) == 1
        assert raw("SELECT sum(a) FROM t") == [(ROWS + 7,)]


# -- other transactions -------------------------------------------------------------------------


@committed
def test_write_between_the_snapshot_and_the_entry_causes_a_replay(ada, sent):
    with overtaken(lambda: BOOKINGS.filter(amount=1).update(amount=7)), transaction.atomic():
        negate()
    assert amounts() == [-7, *NEGATED[1:]]
    assert kinds(sent[-1]) == ["ChangeWhere"]


@committed
def test_row_that_the_application_has_not_counted_is_a_conflict(ada):
    with (
        pytest.raises(TransactionConflict),
        overtaken(lambda: Booking.objects.create(account=ada, amount=5)),
        transaction.atomic(),
    ):
        negate()
    assert min(amounts()) == 1


@committed
@pytest.mark.parametrize("skip", [0, ROWS], ids=["captured", "uncaptured"])
def test_statement_that_is_interrupted_by_a_yield_takes_effect_once(ada, skip):
    with transaction.atomic():
        create("bob")
        with given_way_at("", skip=skip):
            OF_ADA.update(amount=0 - F("amount"))
    assert amounts() == NEGATED


@committed
def test_yield_lock_keeps_the_changed_rows_locked(ada):
    with transaction.atomic():
        negate()
        yield_lock()
        assert not has_lock()
        free = BOOKINGS.select_for_update(skip_locked=True).filter(amount__lte=2)
        assert elsewhere(transaction.atomic(lambda: list(free))) == []
    assert amounts() == NEGATED


@committed
def test_yield_lock_does_nothing_after_too_many_rows(ada, monkeypatch, sent):
    monkeypatch.setattr(row_requests, "ROWS_PER_TRANSACTION_MAX", ROWS - 1)
    with transaction.atomic():
        negate()
        yield_lock()
        assert has_lock()
    assert kinds(*sent) == ["ChangeWhere"]


def locking_a_booking():
    """Lock a row in another transaction, which adds 1,000 to the amount when it resumes."""

    def add(booking):
        booking.amount += 1000
        booking.save()

    return kept_open(lambda: BOOKINGS.select_for_update(nowait=True).get(amount=1), add)


def when_a_writer_waits(resume):
    wait_until(lambda: keeper().rows.requested_row_count, "a request for the locked row")
    resume()


@committed
@pytest.mark.usefixtures("without_keep_lock")
@pytest.mark.parametrize("is_locked_first", [True, False])
def test_statement_waits_for_rows_that_others_have_locked(ada, monkeypatch, is_locked_first):
    monkeypatch.setattr(leader, "HOLD_BACK_TIMEOUT_S", 0.05)
    with ExitStack() as others:
        if is_locked_first:
            resume = others.enter_context(locking_a_booking())
        else:
            # Otherwise, the leader would make the next row lock wait for the write lock's holder.
            elsewhere(
                transaction.atomic(lambda: Account.objects.select_for_update(nowait=True).get())
            )
        with transaction.atomic():
            if not is_locked_first:
                create("bob")
                resume = others.enter_context(locking_a_booking())
            others.enter_context(beside(lambda: when_a_writer_waits(resume)))
            negate()
    assert amounts() == [-1001, *NEGATED[1:]]


@committed
def test_rows_are_captured_if_the_appliers_count_differently(ada, monkeypatch):
    append = Packer.append

    def miscount(packer, changes, spec_number):
        append(packer, [replace(change, expected_rows=1) for change in changes], spec_number)

    monkeypatch.setattr(Packer, "append", miscount)
    with entries() as found:
        transaction.atomic(negate)()
    assert list(map(kinds, found)) == [["ChangeWhere"], ["Update"] * ROWS]
    assert amounts() == NEGATED


# -- failures and limits ------------------------------------------------------------------------


@committed
def test_exception_after_the_statement_undoes_it(ada, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with transaction.atomic():
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(Packer, "append", interrupt)
            raw("UPDATE backend_booking SET amount = 0")
        negate()
    assert amounts() == NEGATED


@committed
@pytest.mark.parametrize("checks_passed", [0, 1])
def test_statement_stops_when_the_memory_runs_out(ada, monkeypatch, sent, checks_passed):
    """Without memory at the start, a statement is captured, which allows a small transaction."""
    checks = count()
    monkeypatch.setattr(large_changes, "MEMORY_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(memory, "total_memory", lambda: 2**30)
    monkeypatch.setattr(memory, "available_memory", lambda: 2**30 * (next(checks) < checks_passed))
    monkeypatch.setattr("raftdjango.backends.sqlite3.connection.STEPS_BETWEEN_CHECKS", 100)
    with suppress(TransactionTooLarge):
        transaction.atomic(negate)()
    assert list(map(kinds, sent)) == ([] if checks_passed else [["Update"] * ROWS])


@committed
def test_appliers_are_not_made_to_remember_too_many_deleted_parents(monkeypatch, sent):
    monkeypatch.setattr(large_changes, "DELETED_PARENTS_MAX", ROWS - 1)
    raw(f"INSERT INTO backend_account (name, balance) {NUMBERS} SELECT i, 0 FROM n")
    transaction.atomic(raw)("DELETE FROM backend_account")
    assert kinds(sent[-1]) == ["Delete"] * ROWS


@committed
def test_size_limit_counts_only_what_is_sent(ada, monkeypatch):
    monkeypatch.setattr(type(connection.replication.client), "transaction_bytes_max", 100_000)
    with transaction.atomic():
        BOOKINGS.update(note="x" * 50)
        BOOKINGS.update(note="y" * 50)
    with pytest.raises(TransactionTooLarge), transaction.atomic():
        BOOKINGS.update(note=Concat("note", "note"))


@committed
def test_unchanged_values_do_not_use_up_the_size_limit(ada, monkeypatch):
    BOOKINGS.update(note="x" * 55)
    monkeypatch.setattr(type(connection.replication.client), "transaction_bytes_max", 100_000)
    with transaction.atomic():
        BOOKINGS.update(note=Concat("note", Value("")))
        BOOKINGS.update(note=Concat(Value(""), "note"))


# -- random transactions ------------------------------------------------------------------------

DEFERRED = "DEFERRABLE INITIALLY DEFERRED"
TABLES = {
    "p": "id integer PRIMARY KEY, a integer CHECK (a < 40), b text, r real, u integer UNIQUE",
    "c": f"id integer PRIMARY KEY, a integer NOT NULL, b text, r real, u REFERENCES p {DEFERRED}",
    "k": "id text COLLATE NOCASE PRIMARY KEY, a, b text, r decimal, u integer REFERENCES k",
    "q": f"id integer PRIMARY KEY, a integer, b text, r real, u integer REFERENCES q {DEFERRED}",
    "s": "id integer PRIMARY KEY, a integer, b text, r real, u integer",
    "d": "id integer PRIMARY KEY, a integer, b text, r real, u REFERENCES s ON DELETE CASCADE",
    "w": "id integer, a integer, b text, r real, u integer, PRIMARY KEY (id, b)",
    "t": "id integer PRIMARY KEY, a integer, b text, r real, u integer",
}
TRIGGER = "CREATE TRIGGER t AFTER UPDATE ON t BEGIN UPDATE p SET r = r + 1 WHERE id = NEW.id; END"
ASSIGNMENTS = [
    '"a" = %s',
    '"a" = ("a" + %s)',
    '"a" = ("a" * %s), "b" = "b"',
    '"a" = NULLIF("a", %s)',
    '"a" = CASE WHEN "a" > %s THEN 0 ELSE "a" END',
    '"r" = CAST(("r" * %s) AS NUMERIC)',
    '"r" = "r" / %s, "a" = "a" / 2',
    '"b" = "b" || %s',
    "\"b\" = iif(\"a\" = %s, CAST(x'61ff' AS TEXT), ' WHERE ') || id",
    '"a" = (SELECT max("a") FROM "{table}" AS o WHERE o.id < "{table}".id) + %s',
    '("a", "r") = (%s, 0.1)',
    '"u" = %s',
    '"u" = ("u" + %s)',
    '"u" = nullif("u" / 2, %s)',
    '"id" = ("id" + 20 + %s)',
]
CONDITIONS = [
    "",
    ' WHERE "a" > %s',
    ' WHERE "id" IN (%s, %s, %s)',
    ' WHERE "a" %% 3 <> %s',
    ' WHERE "id" IN (SELECT "u" FROM "c" WHERE "a" >= %s)',
    ' WHERE "b" LIKE \'b%%\' AND "id" <> %s',
]
BATCHES = [
    "INSERT INTO c (a, b, r, u) VALUES (%s, %s, '0.1', %s)",
    "INSERT INTO p (a, b, r, u) VALUES (%s, %s, 1, %s)",
    "INSERT INTO {} VALUES (%s + 6, %s, 1.5, %s, NULL)",
    "INSERT INTO {} VALUES (%s, 1, 'new', 0.5, NULL)",
    "INSERT OR REPLACE INTO {} VALUES (%s, %s, 'new', 0.5, NULL)",
    "INSERT INTO {} VALUES (%s, %s, 'b', 0, NULL) ON CONFLICT DO NOTHING",
    "UPDATE {} SET a = %s WHERE id = %s",
    "UPDATE {} SET a = a * %s, r = r / 3, b = b || %s WHERE id = %s",
    "UPDATE {} SET b = iif(a = %s, CAST(x'61ff' AS TEXT), 'x') || id WHERE id = %s",
    "UPDATE {} SET u = %s WHERE id = %s",
    "UPDATE {} SET id = id + %s WHERE id = %s",
    "UPDATE {} SET a = %s WHERE u = %s",
    "UPDATE {} SET a = 0 WHERE a = %s OR id = %s",
    "DELETE FROM {} WHERE id = %s",
    "DELETE FROM {} WHERE id > %s",
]


class Twins:
    """Executes random statements on the replicated database and on stock SQLite."""

    def __init__(self, seed, stock):
        self.random = random.Random(seed)
        self.stock = stock

    def execute(self, sql, params=()):
        with connection.cursor() as cursor:
            ours = self.outcome(lambda: cursor.execute(sql, params).rowcount)
        stock_sql = sql % (("?",) * len(params))
        assert ours == self.outcome(lambda: self.stock.execute(stock_sql, params).rowcount), sql

    def outcome(self, function):
        try:
            return function()
        except (DatabaseError, sqlite3.Error) as error:
            return type(error).__name__, str(error)

    def random_write(self):
        draw = self.random
        table = draw.choice([*TABLES])
        condition = draw.choice(CONDITIONS)
        update = f'"{table}" SET {draw.choice(ASSIGNMENTS).format(table=table)}{condition}'
        sql = draw.choice(
            [
                *[f"UPDATE {update}"] * 6,
                f"UPDATE OR {draw.choice(['FAIL', 'IGNORE'])} {update}",
                f'DELETE FROM "{table}"{condition}',
                f"INSERT INTO \"{table}\" VALUES (%s, %s, 'new', 0.5, NULL)",
            ]
        )
        self.execute(sql, tuple(draw.randrange(12) for _ in range(sql.count("%s"))))

    def random_batch(self):
        draw = self.random
        sql = draw.choice(BATCHES).format(draw.choice([*TABLES]))
        width = sql.count("%s")
        rows = [
            [draw.choice([int, int, str])(draw.randrange(14)) for _ in range(width)]
            for _ in range(draw.randrange(1, 8))
        ]
        with connection.cursor() as cursor:
            ours = self.outcome(lambda: cursor.executemany(sql, rows).rowcount)
        stock_sql = sql % (("?",) * width)
        assert ours == self.outcome(lambda: self.stock.executemany(stock_sql, rows).rowcount), sql

    def random_steps(self, depth=0):
        for _ in range(self.random.randrange(1, 5)):
            step = self.random.randrange(10)
            if step == 0:
                give_way()
            elif step == 1 and depth < 2:
                self.execute(f"SAVEPOINT s{depth}")
                self.random_steps(depth + 1)
                if self.random.randrange(2):
                    self.execute(f"ROLLBACK TO s{depth}")
                self.execute(f"RELEASE s{depth}")
            elif step > 6:
                self.random_batch()
            else:
                self.random_write()

    def fill(self):
        for table in reversed(TABLES):
            self.execute(f"DELETE FROM {table}")
        for table in TABLES:
            for key in range(1, 9):
                self.execute(f"INSERT INTO {table} VALUES (%s, %s, 'b', 1.5, %s)", (key,) * 3)

    def transact(self, steps):
        self.stock.execute("BEGIN")
        assert self.outcome(transaction.atomic(steps)) == self.outcome(self.stock.commit)
        self.stock.rollback()
        for table in TABLES:
            sql = f"SELECT id, quote(a), hex(b), quote(r), quote(u) FROM {table} ORDER BY 1, 3"
            assert raw(sql) == self.stock.execute(sql).fetchall(), table


@committed
@sweep_seeds(40, quick=2)
def test_random_transactions_have_the_results_of_stock_sqlite(seed, monkeypatch):
    # A second attempt with captured rows would hide operations that are wrong.
    monkeypatch.delattr(TransactionState, "require_capture")
    stock = sqlite3.connect(":memory:", isolation_level=None)
    with closing(stock), dropping_new_objects(), every_change_is_large(), entries() as found:
        stock.execute("PRAGMA foreign_keys = ON")
        twins = Twins(seed, stock)
        for table, columns in TABLES.items():
            twins.execute(f"CREATE TABLE {table} ({columns})")
        twins.execute(TRIGGER)
        for number in range(56):
            if number % 8 == 0:
                twins.transact(twins.fill)
            twins.transact(twins.random_steps)
    assert Counter(kind for write_set in found for kind in kinds(write_set))["ChangeWhere"] > 20
