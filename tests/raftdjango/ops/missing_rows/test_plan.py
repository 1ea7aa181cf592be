"""`restore --missing-rows` restores deleted rows and reports the rows that it skips."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows import writing
from raftdjango.ops.missing_rows.writing import RowWriter
from raftdjango.utils.files.progress import no_progress
from tests.raftdjango.ops.missing_rows.store_database import Backup, dump, m, sql, uses_store

__all__ = ["m"]

pytestmark = [pytest.mark.extended, uses_store]


@pytest.fixture
def backup(tmp_path: Path) -> Callable[[], Backup]:
    return lambda: Backup(tmp_path)


def test_restore_follows_all_relation_types_and_keeps_later_writes(m, backup) -> None:
    customer = m.Customer.objects.create()
    label = m.Label.objects.create()
    m.Address.objects.create(customer=customer)
    gift = m.Gift.objects.create(number="gift", wish="joy", customer=customer)
    order = m.Order.objects.create(number="plain", customer=customer, replaces=gift)
    for instance in (gift, order):
        instance.labels.add(label)
        m.Parcel.objects.create(line=m.Line.objects.create(order=instance))
        m.Ticket.objects.create(order=instance)
    for instance in (customer, gift, order):
        instance.remarks.create()
    then = backup()
    m.Customer.objects.all().delete()
    assert not m.Remark.objects.exists()
    later = m.Order.objects.create(number="later")

    # This also restores the gift's parent rows and their other children.
    written = then.restore("store.Gift")

    assert then.counts["store_order"] == (2, 0, 0)
    assert then.counts["store_ticket"] == (0, 2, 0)
    assert (written.rows, written.relinked, len(written.indexes)) == (14, 2, 1)
    assert (then.notes, then.conflicts) == ("", [])
    assert later.delete()[0] == 1
    assert dump() == then.rows


def test_unrelated_deletions_and_changes_are_kept_and_reported(m, backup) -> None:
    label = m.Label.objects.create()
    coupon = m.Coupon.objects.create()
    lost = m.Order.objects.create(number="lost", coupon=coupon)
    kept = m.Order.objects.create(number="kept")
    lost.labels.add(label)
    for order in (lost, kept):
        m.Line.objects.create(order=order)
    moved, closed = (m.Ticket.objects.create(order=lost) for _ in range(2))
    m.Visit.objects.create(order=lost)
    then = backup()
    for target in (lost, label, coupon, closed, kept.line_set.all()):
        target.delete()
    m.Ticket.objects.update(order=kept)
    m.Order.objects.update(total=5)

    then.restore("STORE_ORDER")

    assert sql("SELECT number, total, coupon_id FROM store_order ORDER BY id") == [
        ("lost", 0, None),
        ("kept", 5, None),
    ]
    assert [line.order.number for line in m.Line.objects.all()] == ["lost"]
    assert list(m.Ticket.objects.values_list("pk", "order")) == [(moved.pk, kept.pk)]
    assert not m.Label.objects.exists()
    assert not m.Coupon.objects.exists()
    assert not then.conflicts
    for note in [
        "1 other row is also missing from store_line.",
        "link in store_order_labels will be skipped",
        "row in store_order has been modified",
        "store_order will be restored with NULL in coupon_id",
        "store_ticket used to reference a row that is being restored to store_order.",
        "store_visit used to reference a row that is being restored to store_order.",
    ]:
        assert note in then.notes
    assert then.restore("store.Line").rows == 1


def test_row_with_unique_conflict_is_skipped_with_its_dependents(m, backup) -> None:
    taken = m.Gift.objects.create(number="taken")
    m.Line.objects.create(order=taken)
    m.Ticket.objects.create(order=taken)
    m.Order.objects.create(number="follows", replaces=taken)
    m.Order.objects.create(number="free")
    then = backup()
    m.Order.objects.all().delete()
    newer = m.Order.objects.create(number="taken")

    assert then.restore("store.Order").rows == 1

    assert then.conflicts == [
        f"store_order {taken.pk}: UNIQUE constraint failed: store_order.number"
    ]
    assert then.counts == {
        "store_order": (1, 0, 2),
        "store_gift": (0, 0, 1),
        "store_line": (0, 0, 1),
    }
    newer.delete()
    then.restore("store.Order")
    assert dump() == then.rows


@pytest.mark.parametrize(
    "write",
    [
        "INSERT INTO store_order (number, total, text) VALUES ('one', 0, '')",
        "DELETE FROM store_customer",
        "CREATE TABLE meanwhile (id integer PRIMARY KEY)",
    ],
)
def test_conflicting_write_after_preview_aborts_the_restore(m, backup, write: str) -> None:
    order = m.Order.objects.create(number="one", customer=m.Customer.objects.create())
    m.Line.objects.create(order=order)
    then = backup()
    order.delete()
    with then.plan("store.Order") as plan:
        sql(write)
        before = dump()
        with pytest.raises(OperationAborted, match=r"Nothing was changed.*Run the command again"):
            RowWriter("default", plan).write(no_progress)
    sql("DROP TABLE IF EXISTS meanwhile")
    assert dump() == before


def test_row_is_not_attached_to_a_new_parent_with_a_reused_key(m, backup) -> None:
    sql("DELETE FROM sqlite_sequence WHERE name = 'store_order'")
    for name in "ab":
        m.Line.objects.create(order=m.Order.objects.create(number=name))
    then = backup()
    m.Order.objects.all().delete()
    # Reset the sequence, as `flush` does.
    sql("DELETE FROM sqlite_sequence WHERE name = 'store_order'")
    m.Order.objects.create(number="stranger")
    then.restore("store.Line")
    assert [line.order.number for line in m.Line.objects.all()] == ["b"]
    assert "in store_order may now belong to a different row" in then.conflicts[0]


def test_key_reuse_is_detected_after_the_sequence_has_caught_up(m, backup) -> None:
    def flush() -> None:
        m.Order.objects.all().delete()
        sql("DELETE FROM sqlite_sequence WHERE name IN ('store_order', 'store_line')")

    flush()
    m.Line.objects.create(order=m.Order.objects.create(number="lost"))
    then = backup()
    flush()
    m.Order.objects.create(number="stranger")
    assert then.restore("store.Line").rows == 0
    assert "in store_order may now belong to a different row" in then.conflicts[0]


def test_foreign_key_set_after_preview_is_kept(m, backup) -> None:
    lost, kept = (m.Order.objects.create(number=name) for name in "ab")
    m.Ticket.objects.create(order=lost)
    then = backup()
    lost.delete()
    with then.plan("store.Order") as plan:
        m.Ticket.objects.update(order=kept)
        assert RowWriter("default", plan).write(no_progress).relinked == 0
    assert m.Ticket.objects.get().order == kept


def test_batches_keep_related_rows_together_so_a_rerun_completes(
    m, backup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writing, "BATCH_BYTES_MAX", 3000)
    orders = m.Order.objects.bulk_create(m.Order(number=str(n), text="x" * 300) for n in range(20))
    m.Order.objects.filter(number="2").update(replaces=orders[3])
    m.Line.objects.bulk_create(m.Line(order=order) for order in orders * 2 + orders[-1:] * 60)
    m.Ticket.objects.bulk_create(m.Ticket(order=order) for order in orders)
    then = backup()
    m.Order.objects.all().delete()

    def interrupt(done: int, total: int) -> None:
        raise KeyboardInterrupt

    with then.plan("store.Order") as plan, pytest.raises(OperationAborted, match="of 120 rows"):
        RowWriter("default", plan).write(interrupt)
    assert 0 < m.Order.objects.count() < 20
    assert len(then.restore("store.Order").indexes) > 3
    assert dump() == then.rows


def test_triggers_fire_but_do_not_count_a_line_twice(m, backup) -> None:
    sql(
        "CREATE TRIGGER adds AFTER INSERT ON store_line BEGIN UPDATE store_order"
        " SET total = total + NEW.amount WHERE id = NEW.order_id; END"
    )
    try:
        m.Line.objects.create(order=m.Order.objects.create(number="one"), amount=7)
        then = backup()
        m.Order.objects.all().delete()
        assert then.restore("store.Order").altered == 0
    finally:
        sql("DROP TRIGGER adds")
    assert "triggers will fire, as they do for any other write: adds." in then.notes
    assert m.Order.objects.get().total == 7


def test_tables_without_models_get_their_exact_values_back(backup) -> None:
    sql(
        'CREATE TABLE "odd %s {x}" (a text COLLATE NOCASE, b integer, "c%" any, d datetime,'
        " twice AS (b * 2), PRIMARY KEY (a, b)) WITHOUT ROWID",
        "CREATE TABLE child (id integer PRIMARY KEY, a text, b integer,"
        ' FOREIGN KEY (a, b) REFERENCES "odd %s {x}" ON DELETE CASCADE)',
        """INSERT INTO "odd %s {x}" VALUES ('k', 1, CAST(x'ff' AS TEXT), 'no date'),"""
        " ('k', 2, x'00', 1.5)",
        "INSERT INTO child VALUES (1, 'K', 1)",
    )
    query = 'SELECT a, twice, typeof("c%"), hex("c%"), quote(d) FROM "odd %s {x}"'
    try:
        rows = sql(query)
        then = backup()
        sql('DELETE FROM "odd %s {x}"', "ALTER TABLE child ADD COLUMN fresh DEFAULT 3")
        then.restore("odd %s {x}")
        assert sql(query) == rows
        assert sql("SELECT * FROM child") == [(1, "K", 1, 3)]
        assert (
            "child, the following new columns will be set to their default value or NULL: fresh."
            in then.notes
        )
        sql("DELETE FROM child", 'ALTER TABLE child RENAME COLUMN b TO "other"')
        with pytest.raises(OperationAborted, match="removed: b; added: other, fresh"):
            then.restore("child")
        for name in ("store.Nothing", "raftdjango_state", ""):
            with pytest.raises(OperationAborted, match="neither a model nor an ordinary table"):
                then.restore(name)
    finally:
        sql("DROP TABLE child", 'DROP TABLE "odd %s {x}"')


def test_foreign_keys_that_are_not_deferred_take_the_rows_in_any_order(backup) -> None:
    sql(
        "CREATE TABLE boss (id integer PRIMARY KEY, boss integer REFERENCES boss)",
        "CREATE TABLE desk (id integer PRIMARY KEY, boss integer REFERENCES boss)",
        "INSERT INTO boss VALUES (2, NULL), (1, 2)",
        "INSERT INTO desk VALUES (1, 1)",
    )
    try:
        then = backup()
        sql("DELETE FROM desk", "DELETE FROM boss")
        assert then.restore("desk").rows == 3
        assert sql("SELECT * FROM boss ORDER BY id") == [(1, 2), (2, None)]
        assert sql("PRAGMA defer_foreign_keys") == [(0,)]
    finally:
        sql("DROP TABLE desk", "DROP TABLE boss")


def test_foreign_key_that_violates_a_constraint_stays_null(m, backup) -> None:
    order = m.Order.objects.create(number="lost")
    m.Ticket.objects.bulk_create([m.Ticket(order=order) for _ in range(2)])
    then = backup()
    order.delete()
    sql("CREATE UNIQUE INDEX one_each ON store_ticket (order_id)")
    try:
        written = then.restore("store.Order")
    finally:
        sql("DROP INDEX one_each")
    assert (written.rows, written.relinked) == (1, 1)
    assert then.counts["store_ticket"] == (0, 1, 0)
    assert "store_ticket will keep NULL in order_id, because restoring" in then.notes
    assert m.Ticket.objects.filter(order=None).count() == 1


def test_foreign_key_to_another_database_is_kept(m, backup) -> None:
    """Without `allow_migrate()`, this database has an empty table for the other one's model."""
    m.Parcel.objects.create(locker_id=7, line=m.Line.objects.create(order=m.Order.objects.create()))
    then = backup()
    m.Parcel.objects.all().delete()
    then.restore("store.Parcel")
    assert then.notes == ""
    assert dump() == then.rows


def test_foreign_key_without_a_constraint_is_cleared_if_its_parent_was_deleted(m, backup) -> None:
    line = m.Line.objects.create(order=m.Order.objects.create())
    m.Parcel.objects.create(locker=m.Locker.objects.create(), line=line)
    then = backup()
    m.Parcel.objects.all().delete()
    m.Locker.objects.all().delete()
    then.restore("store.Parcel")
    assert m.Parcel.objects.get().locker_id is None


def test_trigger_change_to_a_row_of_an_earlier_batch_is_undone(m, backup, monkeypatch) -> None:
    monkeypatch.setattr(writing, "BATCH_BYTES_MAX", 500)
    sql(
        "CREATE TRIGGER adds AFTER INSERT ON store_line BEGIN"
        " UPDATE store_order SET total = total + NEW.amount WHERE id = NEW.order_id; END"
    )
    try:
        order = m.Order.objects.create(number="large")
        m.Line.objects.bulk_create([m.Line(order=order) for _ in range(12)])
        then = backup()
        order.delete()
        written = then.restore("store.Order")
    finally:
        sql("DROP TRIGGER adds")
    assert len(written.indexes) > 1
    assert dump() == then.rows


def test_restoring_a_few_rows_needs_less_space_than_a_full_restore(m, backup, monkeypatch) -> None:
    m.Order.objects.create(number="lost")
    then = backup()
    m.Order.objects.all().delete()
    free = 2 * (then.directory / "backup").stat().st_size
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free, total=1 << 40))
    assert then.restore("store.Order").rows == 1


def test_trigger_that_discards_a_row_aborts_the_restore(m, backup) -> None:
    m.Line.objects.create(order=m.Order.objects.create(number="lost"))
    then = backup()
    m.Order.objects.all().delete()
    sql("CREATE TRIGGER discards BEFORE INSERT ON store_line BEGIN SELECT RAISE(IGNORE); END")
    try:
        with pytest.raises(OperationAborted, match="A trigger prevented"):
            then.restore("store.Order")
    finally:
        sql("DROP TRIGGER discards")
    assert not m.Order.objects.exists()


def test_partial_restore_of_oversized_rows_is_reported(m, backup, monkeypatch) -> None:
    def take_second_number(done: int, total: int) -> None:
        m.Order.objects.create(number="b")

    monkeypatch.setattr(writing, "BATCH_BYTES_MAX", 100)
    m.Order.objects.bulk_create(m.Order(number=name, text="x" * 200) for name in "ab")
    then = backup()
    m.Order.objects.all().delete()
    with then.plan("store.Order") as plan, pytest.raises(OperationAborted, match="Only 1 of 2"):
        RowWriter("default", plan).write(take_second_number)
    assert dict(m.Order.objects.values_list("number", "text")) == {"a": "x" * 200, "b": ""}


def test_rows_are_not_matched_by_a_different_primary_key(backup) -> None:
    create = "CREATE TABLE seat (a integer NOT NULL, b integer NOT NULL, PRIMARY KEY ({}))"
    sql(create.format("a"), "INSERT INTO seat VALUES (1, 2)")
    try:
        then = backup()
        sql("DROP TABLE seat", create.format("b"))
        with pytest.raises(OperationAborted, match="different primary key"):
            then.restore("seat")
    finally:
        sql("DROP TABLE seat")


def test_row_whose_parent_is_in_neither_database_is_skipped(m, backup) -> None:
    m.Line.objects.create(order=m.Order.objects.create(number="lost"))
    then = backup()
    with closing(sqlite3.connect(then.directory / "backup")) as file:
        file.executescript("DELETE FROM store_order")
    m.Order.objects.all().delete()
    assert then.restore("store.Line").rows == 0
    assert "The referenced row in store_order does not exist." in then.conflicts[0]
