"""Hard cases for the undo, in tables without models. The oracle covers the ordinary ones."""

import re

import pytest

from tests.raftdjango.ops.databases import rows as read_file

pytestmark = pytest.mark.cluster

SCHEMA = """
CREATE TABLE checks (id integer PRIMARY KEY, code text UNIQUE, hits)
CREATE TABLE pings (id integer PRIMARY KEY, c integer REFERENCES checks ON DELETE CASCADE)
CREATE TABLE alerts (id integer PRIMARY KEY, c integer REFERENCES checks ON DELETE SET NULL)
INSERT INTO checks VALUES (1, 'a', 1), (2, 'b', 2), (3, 'c', 3)
INSERT INTO pings SELECT id, id FROM checks
INSERT INTO alerts SELECT id, id FROM checks
""".strip().splitlines()
CHECKS = [(1, "a", 1), (2, "b", 2), (3, "c", 3)]
LINKS = [(1, 1), (2, 2), (3, 3)]
ZERO = "UPDATE checks SET hits = 0"


@pytest.fixture(autouse=True)
def tables(site):
    names = ("extra", "pings", "alerts", "checks")
    site.write(*(f"DROP TABLE IF EXISTS {name}" for name in names), *SCHEMA)


def rows(site, table="checks"):
    return site.read(f"SELECT * FROM {table} ORDER BY 1")


def hits(site):
    return {key: value for key, _, value in rows(site)}


def test_a_deleted_row_returns_as_it_was_before_its_request_prepared_the_deletion(site):
    change = site.write(
        "UPDATE checks SET code = 'throwaway' WHERE id = 1",
        "UPDATE alerts SET c = NULL WHERE c = 1",
        "DELETE FROM checks WHERE id IN (1, 2)",
        is_atomic=False,
    )
    site.undo(change)
    assert (rows(site), rows(site, "pings"), rows(site, "alerts")) == (CHECKS, LINKS, LINKS)


def test_a_row_returns_with_its_earlier_primary_key(site):
    site.write("CREATE TABLE extra (code text PRIMARY KEY)", "INSERT INTO extra VALUES ('public')")
    site.undo(site.write("UPDATE extra SET code = 'x'", "DELETE FROM extra", is_atomic=False))
    assert rows(site, "extra") == [("public",)]


def test_the_deletions_of_other_requests_stay_in_effect(site):
    site.write("DELETE FROM checks WHERE id = 1")
    site.write("DELETE FROM pings WHERE id = 2")
    change = site.write("DELETE FROM checks WHERE id = 2")
    site.write("DELETE FROM checks WHERE id = 3")
    site.undo(change)
    assert (rows(site), rows(site, "pings")) == ([CHECKS[1]], [])
    assert rows(site, "alerts") == [(1, None), (2, 2), (3, None)]


def test_a_parent_that_was_deleted_later_is_a_conflict_until_that_is_undone(site):
    change = site.write("DELETE FROM pings WHERE id = 1")
    site.write("DELETE FROM checks WHERE id = 1")
    site.follow(site.undo(change, status=1))
    site.undo(change)
    assert (rows(site), rows(site, "pings")) == (CHECKS, LINKS)


def test_children_never_return_to_a_stranger_who_has_their_parents_key(site):
    change = site.write("DELETE FROM checks WHERE id IN (1, 2)")
    site.write("INSERT INTO checks VALUES (2, 'stranger', 0)")
    site.undo(change, "--skip-conflicts")
    assert rows(site) == [CHECKS[0], (2, "stranger", 0), CHECKS[2]]
    assert rows(site, "pings") == [(1, 1), (3, 3)]
    assert rows(site, "alerts") == [(1, 1), (2, None), (3, 3)]


def test_a_row_that_was_inserted_and_then_updated_is_removed(site):
    site.undo(site.write("INSERT INTO checks VALUES (4, 'd', -1)", ZERO, is_atomic=False))
    assert rows(site) == CHECKS


@pytest.mark.parametrize("is_atomic", [False, True], ids=["autocommit", "atomic"])
@pytest.mark.parametrize(
    ("later_write", "expected"),
    [
        ("UPDATE checks SET code = 'x', hits = 0 WHERE id = 2", {2: 0}),
        ("UPDATE checks SET code = 'x' WHERE id = 2", {2: 2}),
        ("UPDATE checks SET code = 'b' WHERE id = 2", {2: 2}),
        ("UPDATE checks SET code = 'b', hits = 0 WHERE id = 2", {2: 0}),
        ("UPDATE checks SET hits = 0 WHERE id = 2", {2: 0}),
        ("UPDATE checks SET hits = 0.0 WHERE id = 2", {2: 0}),
        ("REPLACE INTO checks VALUES (2, 'b', 0, '')", {2: 0}),
        ("UPDATE checks SET id = 9 WHERE id = 2", {9: 0}),
        ("UPDATE checks SET code = 'x', hits = 0, note = '' WHERE id = 2", {2: 2}),
        ("UPDATE checks SET code = 'b', hits = 0, note = '' WHERE id = 2", {2: 0}),
    ],
    ids=[
        "the same value and another column",
        "another column",
        "another column's current value",
        "two current values",
        "the same value",
        "an equal value of another type",
        "a replaced row",
        "another key",
        "save() of another column",
        "save() without a change",
    ],
)
def test_which_later_writes_keep_a_value(site, later_write, expected, is_atomic):
    site.write(
        "DELETE FROM pings", "DELETE FROM alerts", "ALTER TABLE checks ADD COLUMN note DEFAULT ''"
    )
    change = site.write(ZERO)
    site.write(later_write, is_atomic=is_atomic)
    conflicts = site.undo_as_json(change, "--skip-conflicts")["conflicts"]
    assert dict(site.read("SELECT id, hits FROM checks")) == {1: 1, 3: 3, **expected}
    assert len(conflicts) == (expected != {2: 2})


def test_a_key_that_another_row_has_taken_is_not_mistaken_for_the_row(site):
    site.write("DELETE FROM pings", "DELETE FROM alerts")
    change = site.write(ZERO)
    site.write("UPDATE OR REPLACE checks SET id = 2 WHERE id = 1")
    site.undo(change, "--skip-conflicts")
    assert hits(site) == {2: 0, 3: 3}


def test_a_referenced_value_returns_only_together_with_its_references(site):
    site.write(
        "CREATE TABLE extra (id integer PRIMARY KEY, c REFERENCES checks (code) ON UPDATE CASCADE)",
        "INSERT INTO extra VALUES (1, 'a'), (2, 'b')",
    )
    change = site.write("UPDATE checks SET code = upper(code)")
    site.write("INSERT INTO extra VALUES (3, 'B')")
    site.undo(change, "--skip-conflicts")
    assert [code for _, code, _ in rows(site)] == ["a", "B", "c"]
    assert rows(site, "extra") == [(1, "a"), (2, "B"), (3, "B")]


def test_two_updates_are_undone_from_the_last_to_the_first_or_together(site):
    first = site.write(ZERO)
    second = site.write("UPDATE checks SET hits = hits + 7")
    site.undo(first, status=1)
    site.follow(site.undo(second, first))
    assert set(hits(site).values()) == {7}
    site.undo(second)
    site.undo(first)
    assert rows(site) == CHECKS


@pytest.mark.parametrize(
    "mistake", ["UPDATE checks SET hits = 0", "DELETE FROM checks WHERE id = 2"]
)
def test_a_trigger_does_not_count_twice(site, mistake):
    total = "UPDATE extra SET total = total"
    site.write(
        "CREATE TABLE extra (id integer PRIMARY KEY, total)",
        "INSERT INTO extra VALUES (1, 6)",
        f"CREATE TRIGGER adds AFTER UPDATE ON checks BEGIN {total} + NEW.hits - OLD.hits; END",
        f"CREATE TRIGGER gains AFTER INSERT ON checks BEGIN {total} + NEW.hits; END",
        f"CREATE TRIGGER loses AFTER DELETE ON checks BEGIN {total} - OLD.hits; END",
    )
    assert "The trigger adds may fire" in site.undo(site.write(mistake))
    assert (rows(site), rows(site, "extra")) == (CHECKS, [(1, 6)])


@pytest.mark.parametrize("action", ["ABORT", "ROLLBACK"])
def test_a_trigger_can_reject_an_earlier_value(site, action):
    site.write(
        "CREATE TRIGGER few BEFORE UPDATE ON checks WHEN NEW.hits = 3"
        f" BEGIN SELECT RAISE({action}, 'too many'); END"
    )
    assert "too many" in site.undo(site.write(ZERO), status=1)
    assert hits(site) == {1: 0, 2: 0, 3: 0}


@pytest.mark.parametrize("mistake", ['UPDATE {} SET "%s.{{}}" = 1', "DELETE FROM {}"])
def test_unusual_names_and_values_return_exactly(site, mistake):
    table = '"100% {odd}.table"'
    values = ["1", "1.0", "'1'", "x'31'", "CAST(x'ff00' AS TEXT)", "NULL", "9e999"]
    site.write(
        f"DROP TABLE IF EXISTS {table}",
        f'CREATE TABLE {table} (a, b, "%s.{{}}", PRIMARY KEY (b, a)) WITHOUT ROWID',
        *(f"INSERT INTO {table} VALUES ({n}, x'00', {value})" for n, value in enumerate(values)),
    )
    query = f'SELECT typeof("%s.{{}}"), hex("%s.{{}}") FROM {table} ORDER BY a'
    earlier = site.read(query)
    site.undo(site.write(mistake.format(table)))
    assert site.read(query) == earlier


@pytest.mark.parametrize(
    "migration",
    [
        ["ALTER TABLE checks RENAME COLUMN hits TO visits"],
        ["CREATE TABLE extra (id PRIMARY KEY)", "UPDATE checks SET hits = hits * 100"],
    ],
)
def test_after_a_migration_of_the_table_the_earlier_data_can_be_exported(site, migration, tmp_path):
    change = site.write(ZERO)
    site.write(*migration)
    output = site.undo(change, "--skip-conflicts", status=1)
    assert hits(site) == {1: 0, 2: 0, 3: 0}
    export = re.search(r"raftctl (backup FILE [^']+)", output)[1]
    site.run(*export.replace("FILE", str(tmp_path / "then")).split())
    assert read_file(tmp_path / "then", "SELECT * FROM checks") == CHECKS


def test_a_migration_of_another_table_does_not_matter(site):
    change = site.write(ZERO)
    site.write("CREATE TABLE extra (id PRIMARY KEY)")
    site.undo(change)
    assert rows(site) == CHECKS


def test_a_replaced_file_returns_with_its_name(site):
    site.request("Ticket.objects.create(title='art', attachment=ContentFile(b'art', 'cover'))")
    change = site.request("Ticket.objects.get(title='art').attachment.delete()")
    site.undo(change)
    assert site.evaluate("Ticket.objects.get(title='art').attachment.read() == b'art'")


def test_a_reused_file_name_stops_the_undo(site):
    site.request("Ticket.objects.create(title='cv', attachment='reused')")
    site.request("storage.save('reused', ContentFile(b'saved after its row'))")
    change = site.request("Ticket.objects.filter(title='cv').update(attachment='')")
    site.undo(change, "--dry-run")
    site.request("storage.delete('reused')\nstorage.save('reused', ContentFile(b'a stranger'))")
    site.undo(change, status=1)
    assert not site.evaluate("Ticket.objects.get(title='cv').attachment.name")


@pytest.mark.slow
def test_a_large_undo_needs_little_more_memory_than_one_transaction(site, record_property):
    growth_mib = {}
    for count in (10_000, 30_000):
        site.write(
            f"WITH RECURSIVE n (i) AS (SELECT 4 UNION ALL SELECT i + 1 FROM n WHERE i < {count})"
            " INSERT OR IGNORE INTO checks SELECT i, i, i FROM n"
        )
        change = site.write(ZERO)
        site.write("UPDATE checks SET hits = -1 WHERE id % 100 = 0")
        operator = type(site)(site.cluster)
        start_mib = operator.worker.call("peak_memory_mib")
        operator.undo(change, "--skip-conflicts")
        growth_mib[count] = operator.worker.call("peak_memory_mib") - start_mib
        assert site.read("SELECT count(*) FROM checks WHERE hits != id") == [(count // 100,)]
    record_property("growth_mib", growth_mib)
    assert growth_mib[30_000] < growth_mib[10_000] + 20
