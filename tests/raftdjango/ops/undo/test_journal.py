"""What the replay watches, and how migrations, restores and gaps affect an undo."""

from __future__ import annotations

from dataclasses import replace

import pytest
from django.db import connection

from raftdjango.formats.entries import Command, Restore, encode_command
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import ChangeKind
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Counts
from tests.raftdjango.ops.undo.site import dump, query, uses_desk

pytestmark = [pytest.mark.extended, uses_desk]

SCHEMA = (
    "CREATE TABLE desk_shelf (name text COLLATE NOCASE PRIMARY KEY, size)",
    "CREATE TABLE desk_book (id integer PRIMARY KEY, price,"
    " shelf text REFERENCES desk_shelf ON DELETE CASCADE)",
    "INSERT INTO desk_shelf VALUES ('A', 1)",
    "INSERT INTO desk_book VALUES (1, 5, 'a'), (2, 0, 'A')",
)


@pytest.fixture(autouse=True)
def books(site):
    site.sql(*SCHEMA)
    yield
    for table in ("desk_extra", "desk_book", "desk_shelf"):
        query(f"DROP TABLE IF EXISTS {table}")


def migrate(*statements):
    with connection.schema_editor() as editor:
        for statement in statements:
            editor.execute(statement)


def rebuild_shelves(names="name"):
    migrate(
        "CREATE TABLE new (name text COLLATE NOCASE PRIMARY KEY, size, color)",
        f"INSERT INTO new SELECT {names}, size, 'red' FROM desk_shelf",
        "DROP TABLE desk_shelf",
        "ALTER TABLE new RENAME TO desk_shelf",
    )


def test_a_cascade_in_the_database_is_undone_in_its_parents_collation(site):
    before = dump()
    assert site.undo(site.sql("DELETE FROM desk_shelf WHERE name = 'A'")) == Counts(restore=3)
    assert dump() == before


def test_a_parent_whose_key_differs_only_in_case_is_another_parent(site):
    mistake = site.sql("DELETE FROM desk_book WHERE id = 2")
    site.sql("DELETE FROM desk_shelf", "INSERT INTO desk_shelf VALUES ('a', 2)")
    assert site.conflicts(mistake) == [("book", 2, "parent_replaced")]


@pytest.mark.parametrize("value", ["CAST(x'ff' AS TEXT)", "x'ff'", "1.0", "NULL"])
def test_a_value_returns_with_its_type(site, value):
    read = "SELECT typeof(price), hex(price) FROM desk_book"
    migrate(f"UPDATE desk_book SET price = {value}")
    before = query(read)
    site.undo(site.sql("UPDATE desk_book SET price = 1", "DELETE FROM desk_book WHERE id = 2"))
    assert query(read) == before


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER TABLE desk_book DROP COLUMN price",
        "ALTER TABLE desk_book RENAME TO desk_extra",
        "UPDATE desk_book SET price = price * 100 WHERE id = 2",
    ],
)
def test_a_migration_of_the_table_makes_its_rows_conflicts(site, statement):
    mistake = site.sql("UPDATE desk_book SET price = 0 WHERE id = 1")
    migrate(statement, "CREATE TABLE IF NOT EXISTS new (id PRIMARY KEY)", "DROP TABLE new")
    with plan_undo([mistake]) as plan:
        (conflict,) = plan.conflicts()
        assert conflict.reason == "migrated"
        assert f"--as-of {mistake.id.index - 1} " in plan.advise(conflict)


def test_a_migration_of_the_parent_matters_only_if_it_changes_the_keys(site):
    mistake = site.sql("DELETE FROM desk_book")
    migrate("CREATE TABLE desk_extra (id integer PRIMARY KEY)")
    rebuild_shelves()
    assert site.conflicts(mistake) == []
    replacement = site.sql("DELETE FROM desk_shelf", "INSERT INTO desk_shelf VALUES ('A', 2, '')")
    assert site.conflicts(mistake)[0] == ("book", 1, "parent_replaced")
    site.undo(replacement)
    rebuild_shelves("name || 'x'")
    assert site.conflicts(mistake)[0] == ("book", 1, "migrated")


def test_a_later_table_can_refer_to_an_inserted_row(site):
    mistake = site.sql("INSERT INTO desk_book VALUES (3, 0, NULL)")
    with plan_undo([mistake]) as plan:
        migrate("CREATE TABLE desk_extra (id integer PRIMARY KEY REFERENCES desk_book)")
        site.sql("INSERT INTO desk_extra VALUES (3)")
        plan.catch_up()
        assert [conflict.reason for conflict in plan.conflicts()] == ["referenced"]


def test_changes_on_both_sides_of_a_migration_are_undone_separately(site):
    first = site.sql("UPDATE desk_book SET price = 7")
    migrate("ALTER TABLE desk_book ADD COLUMN note")
    second = site.sql("UPDATE desk_book SET note = 'x'")
    with pytest.raises(OperationAborted, match="Undo the later commits separately"):
        site.undo(first, second)
    assert site.undo(second) == Counts(revert=2)


def test_a_virtual_table_is_never_reported_as_undone(site):
    migrate("CREATE VIRTUAL TABLE desk_extra USING fts5(a)", "INSERT INTO desk_extra VALUES (1)")
    mistake = site.sql("DELETE FROM desk_extra", "DELETE FROM desk_book")
    assert site.conflicts(mistake) == [("extra", "unrecorded")]
    assert site.undo(mistake, skip=True) == Counts(restore=2, left=1)


def test_a_migration_is_not_undone(site):
    altering = site.run(lambda: migrate("ALTER TABLE desk_book ADD COLUMN note"))
    for kind in ChangeKind:
        with pytest.raises(OperationAborted, match="is a migration or a restore"):
            site.undo(replace(altering, kind=kind))


def test_the_other_commits_of_a_session_that_altered_a_table_can_be_selected(site):
    session = site.sql("DELETE FROM desk_book", "ALTER TABLE desk_shelf ADD COLUMN note")
    deletion, altering = session.commits["default"]
    with pytest.raises(OperationAborted, match=f"history --change {altering}.*--commits"):
        site.undo(session)
    assert site.undo(replace(session, commits={"default": [deletion]})).restore == 2


def test_a_later_restore_stops_the_undo(site):
    mistake = site.sql("DELETE FROM desk_book")
    site.sql("UPDATE desk_shelf SET size = 2")
    entries = site.recorders["default"].entries
    restore = encode_command(Command(bytes(24), 0, Restore(bytes(32))))
    entries[-1] = replace(entries[-1], command=restore)
    with pytest.raises(OperationAborted, match=f"restored in change {entries[-1].index}"):
        site.undo(mistake)


def test_a_change_before_the_first_base_backup_cannot_be_undone(site, tmp_path):
    mistake = site.sql("DELETE FROM desk_book")
    recorder = site.recorders["default"]
    recorder.base()
    (tmp_path / recorder.timeline().bases[0].name).unlink()
    with pytest.raises(OperationAborted, match="does not have the data from just before"):
        site.undo(mistake)


def test_a_gap_in_the_archive_stops_the_undo(site, tmp_path):
    mistake = site.sql("DELETE FROM desk_book")
    for size in range(2):
        site.recorders["default"].timeline()
        site.sql(f"UPDATE desk_shelf SET size = {size}")
    (tmp_path / site.recorders["default"].timeline().segments[1].name).unlink()
    with pytest.raises(OperationAborted, match="the later writes are unknown"):
        site.undo(mistake)


def test_only_related_tables_are_watched_and_only_related_writes_need_a_new_plan(site, m):
    recorder = site.recorders["default"]
    with plan_undo([site.sql("DELETE FROM desk_book WHERE id = 1")]) as plan:
        assert plan.indexes.keys() == {"default"}
        assert plan.tables("default") == {"desk_book", "desk_shelf"}
        for statement, matters in [
            ("INSERT INTO desk_tag VALUES (1)", False),
            ("INSERT INTO desk_book VALUES (3, 0, 'A')", False),
            ("UPDATE desk_shelf SET size = 2", False),
            ("INSERT INTO desk_book VALUES (1, 0, 'A')", True),
        ]:
            site.sql(statement)
            entries = [entry for entry in recorder.entries if entry.index > plan.indexes["default"]]
            assert plan.advance("default", entries) is matters
