"""Deferred and disabled foreign key checks, inside and outside transactions."""

from __future__ import annotations

import sqlite3
from contextlib import closing, nullcontext

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F
from django.test import TransactionTestCase

from raftdjango.backends.sqlite3.capture import packing
from tests.support.backend.blind_support import committed
from tests.support.backend.helpers import elsewhere, entries, only, raw
from tests.support.backend.models import Account, Booking
from tests.support.flushing import drop_tables, dropping_new_objects


@pytest.fixture
def orphan():
    with connection.constraint_checks_disabled():
        return Booking.objects.create(account_id=404)


@committed
@pytest.mark.parametrize("in_block", [False, True], ids=["alone", "in a block"])
def test_assigning_an_orphans_missing_parent_again_fails(orphan, in_block):
    orphan.amount = 1
    found = Booking.objects.filter(amount=0)
    upsert = {"update_conflicts": True, "unique_fields": ["pk"], "update_fields": ["account"]}
    for write in (
        orphan.save,
        lambda: orphan.save(update_fields=["account"]),
        lambda: found.update(account=404, amount=1),
        lambda: found.update(account=F("account")),
        lambda: Booking.objects.bulk_update([orphan], ["account", "amount"]),
        lambda: Booking.objects.bulk_create([orphan], **upsert),
    ):
        with pytest.raises(IntegrityError, match="FOREIGN KEY") as raised:
            transaction.atomic(write)() if in_block else write()
        assert raised.value.__cause__.sqlite_errorname == "SQLITE_CONSTRAINT_FOREIGNKEY"
    assert found.count() == 1


@committed
def test_writes_that_keep_an_orphans_foreign_key_stay_blind(orphan, proposed):
    booking = Booking.objects.create(account=Account.objects.create(name="ada"))
    booking.save()
    orphan.save(update_fields=["amount"])
    assert proposed[-2:] == [["BlindUpdate"], ["BlindUpdate"]]


@committed
def test_orphan_is_detected_among_packed_rows(orphan, monkeypatch):
    monkeypatch.setattr(packing, "UNPACKED_BYTES_MAX", 1)
    with pytest.raises(IntegrityError, match="FOREIGN KEY"), transaction.atomic():
        orphan.save()
        Account.objects.create(name="x" * 10_000)
        assert connection.replication.capture.read().packed


@pytest.mark.django_db
def test_in_a_test_case_an_orphan_waits_for_the_end_of_the_test(monkeypatch):
    monkeypatch.setitem(connection.settings_dict["TEST"], "VERIFY", True)
    orphan = Booking.objects.create(account_id=404)
    orphan.save()
    transaction.atomic(orphan.save)()
    orphan.delete()


FAMILY = [
    "CREATE TABLE p (id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE UNIQUE)",
    "CREATE TABLE c (id INTEGER PRIMARY KEY, n, a REFERENCES p DEFERRABLE INITIALLY DEFERRED,"
    " b TEXT REFERENCES p (name) DEFERRABLE INITIALLY DEFERRED)",
    "INSERT INTO p VALUES (1, 'ada')",
    "INSERT INTO c VALUES (1, 0, 404, 'ADA'), (2, 0, 405, NULL), (3, 0, '1', 'nobody')",
]
KEEP = "UPDATE c SET a = a WHERE id = 1"


@committed
@pytest.mark.parametrize(
    "statements",
    [
        [KEEP],
        ["UPDATE c SET b = b WHERE id = 3"],
        ["UPDATE c SET n = 1"],
        ["UPDATE c SET b = b WHERE id < 3", "UPDATE c SET a = a WHERE id = 3"],
        ["INSERT INTO p VALUES (2, 'bob')", KEEP],
        [KEEP, "INSERT INTO p VALUES (404, 'late')"],
        [KEEP, "UPDATE c SET a = 1 WHERE id = 1"],
        [KEEP, "DELETE FROM c WHERE id = 1"],
        ["SAVEPOINT s", KEEP, "ROLLBACK TO s", "UPDATE c SET n = 1"],
        ["UPDATE c SET a = a, b = b WHERE id = 1", "INSERT INTO p VALUES (404, 'late')"],
        ["UPDATE c SET a = a WHERE id = 2", "UPDATE c SET a = 1, b = 'Ada' WHERE id = 2"],
    ],
    ids="; ".join,
)
def test_a_block_among_orphans_commits_if_it_does_on_stock_sqlite(statements):
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as stock:
        stock.executescript(";".join([*FAMILY, "PRAGMA foreign_keys = ON", "BEGIN", *statements]))
        try:
            stock.commit()
        except sqlite3.IntegrityError:
            outcome = pytest.raises(IntegrityError, match="FOREIGN KEY")
        else:
            outcome = nullcontext()
    try:
        with connection.constraint_checks_disabled(), transaction.atomic():
            list(map(raw, FAMILY))
        with outcome, transaction.atomic():
            list(map(raw, statements))
    finally:
        drop_tables("c", "p")


@committed
def test_a_foreign_key_to_no_table_does_not_stop_writes_without_checks():
    with connection.constraint_checks_disabled():
        raw("CREATE TABLE c (id INTEGER PRIMARY KEY, a REFERENCES gone, b REFERENCES c (gone))")
        try:
            raw("UPDATE c SET a = a, b = b")
        finally:
            raw("DROP TABLE c")


TREE = [
    "CREATE TABLE tree (id INTEGER PRIMARY KEY, p REFERENCES tree)",
    "CREATE TABLE leaf (id INTEGER PRIMARY KEY, p REFERENCES tree ON DELETE CASCADE)",
    "CREATE TABLE box (id INTEGER PRIMARY KEY)",
    "CREATE TABLE item (id INTEGER PRIMARY KEY, p REFERENCES box)",
    "CREATE TABLE note (id INTEGER PRIMARY KEY, p REFERENCES box DEFERRABLE INITIALLY DEFERRED)",
    "CREATE VIRTUAL TABLE found USING fts5 (name)",
    "INSERT INTO tree VALUES (1, NULL), (2, 1), (3, 2)",
    "INSERT INTO box VALUES (1)",
    "INSERT INTO item VALUES (1, 1)",
]
FULL_TEXT_WRITE = "INSERT INTO found (rowid, name) VALUES (1, 'ada')"
OUT_OF_ORDER = {
    "delete": ["INSERT INTO leaf VALUES (1, 2)", "DELETE FROM tree WHERE id < 9"],
    "insert": ["INSERT INTO tree VALUES (5, 6), (6, NULL)"],
    "update": ["UPDATE tree SET id = id + 10, p = p + 10"],
    "pragma": [
        "PRAGMA defer_foreign_keys = ON",
        "INSERT INTO item VALUES (2, 2)",
        "INSERT INTO box VALUES (2)",
    ],
}
"""Valid transactions whose rows violate an immediate foreign key if they are written one by one."""


def assert_block_is_like_stock(setup, statements):
    list(map(raw, setup))
    with transaction.atomic():
        list(map(raw, statements))
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as stock:
        script = ["PRAGMA foreign_keys = ON", *setup, "BEGIN", *statements, "COMMIT"]
        stock.executescript(";".join(script))
        for table in ("tree", "leaf", "box", "item", "found"):
            query = f"SELECT * FROM {table}"
            assert raw(query) == stock.execute(query).fetchall()


@committed
@pytest.mark.parametrize("case", OUT_OF_ORDER)
def test_immediate_keys_are_not_checked_row_by_row_beside_a_full_text_write(case):
    with dropping_new_objects():
        assert_block_is_like_stock(TREE, [*OUT_OF_ORDER[case], FULL_TEXT_WRITE])


@pytest.mark.django_db
@pytest.mark.parametrize("case", OUT_OF_ORDER)
def test_immediate_keys_are_not_checked_row_by_row_in_a_test_case(case):
    assert_block_is_like_stock(TREE, OUT_OF_ORDER[case])
    assert raw("PRAGMA defer_foreign_keys") == [(int(case == "pragma"),)]


@pytest.mark.django_db
def test_a_blind_write_cannot_violate_an_immediate_key_in_a_test_case():
    list(map(raw, TREE))
    with pytest.raises(IntegrityError, match="FOREIGN KEY"):
        raw('INSERT INTO "tree" ("id", "p") VALUES (%s, %s)', (5, 404))


@committed
def test_a_trigger_can_delete_the_children_beside_a_full_text_write():
    trigger = (
        "CREATE TRIGGER empty AFTER DELETE ON box BEGIN DELETE FROM item WHERE p = OLD.id; END"
    )
    with dropping_new_objects():
        assert_block_is_like_stock([*TREE, trigger], [FULL_TEXT_WRITE, "DELETE FROM box"])


@committed
def test_deferred_keys_are_checked_when_the_applier_skips_immediate_keys():
    with dropping_new_objects():
        list(map(raw, TREE))
        with pytest.raises(IntegrityError, match="FOREIGN KEY"), transaction.atomic():
            list(map(raw, ["DELETE FROM tree", FULL_TEXT_WRITE, "INSERT INTO note VALUES (1, 9)"]))


@committed
def test_the_applier_still_performs_the_cascade_of_a_dropped_table():
    setup = [
        "CREATE TABLE old (id INTEGER PRIMARY KEY)",
        "CREATE TABLE rest (id INTEGER PRIMARY KEY, p REFERENCES old ON DELETE CASCADE)",
        "INSERT INTO old VALUES (1)",
        "INSERT INTO rest VALUES (1, 1)",
    ]
    with dropping_new_objects():
        statements = ["INSERT INTO tree VALUES (4, 3)", "DROP TABLE old", FULL_TEXT_WRITE]
        assert_block_is_like_stock([*TREE, *setup], statements)
        assert raw("SELECT * FROM rest") == []


class TestDeferred(TransactionTestCase):
    """`PRAGMA defer_foreign_keys` stays in effect when the transaction is restarted."""

    def setUp(self) -> None:
        raw("CREATE TABLE parent (id INTEGER PRIMARY KEY)")
        raw("CREATE TABLE child (id INTEGER PRIMARY KEY, p INTEGER REFERENCES parent (id))")
        self.addCleanup(drop_tables, "child", "parent")

    def write(self) -> None:
        raw("INSERT INTO child VALUES (1, 1)")
        raw("INSERT INTO parent VALUES (1)")

    @pytest.mark.usefixtures("without_keep_lock")
    def test_deferral_survives_a_concurrent_write(self) -> None:
        Account.objects.create(name="ada")  # Give the connection a journal.
        with transaction.atomic():
            raw("PRAGMA defer_foreign_keys = ON")
            assert raw("SELECT count(*) FROM parent") == [(0,)]
            elsewhere(lambda: Account.objects.create(name="bob"))
            self.write()
        assert elsewhere(lambda: raw("SELECT * FROM child")) == [(1, 1)]

    def test_deferral_survives_the_first_write_of_a_connection(self) -> None:
        connection.close()
        with transaction.atomic():
            raw("PRAGMA defer_foreign_keys = ON")
            self.write()
        assert elsewhere(lambda: raw("SELECT * FROM child")) == [(1, 1)]

    def test_foreign_keys_are_not_deferred_in_the_next_transaction(self) -> None:
        with pytest.raises(IntegrityError), transaction.atomic():
            self.write()

    def test_deferral_survives_a_yield(self) -> None:
        with transaction.atomic():
            raw("PRAGMA defer_foreign_keys = ON")
            raw("DELETE FROM parent WHERE id = 9")
            elsewhere(connection.replication.transaction.yield_lock)
            self.write()
        assert elsewhere(lambda: raw("SELECT * FROM child")) == [(1, 1)]


class TestOff(TransactionTestCase):
    def tearDown(self) -> None:
        with connection.constraint_checks_disabled():
            raw("DELETE FROM backend_booking")

    def test_foreign_keys_can_be_disabled_outside_of_blocks(self) -> None:
        for _ in range(2):  # On the second pass, the pragmas come from the driver's cache.
            with pytest.raises(IntegrityError):
                Booking.objects.create(account_id=-1)
            with connection.constraint_checks_disabled():
                Booking.objects.create(account_id=-1)
                Booking.objects.bulk_create([Booking(account_id=-2)])
                Booking.objects.filter(account_id=-1).update(account_id=-3)
        assert elsewhere(Booking.objects.count) == 4

    def test_init_command_can_disable_foreign_keys(self) -> None:
        connection.close()
        options = connection.settings_dict["OPTIONS"]
        before = options.get("init_command", "")
        options["init_command"] = f"{before}; PRAGMA foreign_keys = OFF"
        try:
            Booking.objects.create(account_id=-1)
        finally:
            options["init_command"] = before
            connection.close()
        with pytest.raises(IntegrityError):
            Booking.objects.create(account_id=-1)

    def test_the_applier_does_not_act_on_unchecked_foreign_keys(self) -> None:
        """A transaction's only statement could otherwise be sent as a blind write."""
        ada = Account.objects.create(name="ada")
        Booking.objects.create(account=ada)
        with connection.constraint_checks_disabled(), entries() as found, transaction.atomic():
            raw("DELETE FROM backend_account WHERE id = %s", [ada.pk])
        assert type(only(found)[0]).__name__ == "Delete"
        with connection.constraint_checks_disabled(), entries() as found, transaction.atomic():
            Account(name="bob").save(force_insert=True)
        assert not any(type(operation).__name__.startswith("Blind") for operation in only(found))
        assert elsewhere(Booking.objects.count) == 1
