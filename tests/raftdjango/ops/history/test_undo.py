"""The command that `history` prints restores the rows of one change, as they were before it."""

import shlex
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
from django.core.management import CommandError

from raftdjango.cli.commands.restore import parse_request
from raftdjango.entries import MigrationLock
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history import series
from raftdjango.ops.missing_rows.plan import RowPlan
from raftdjango.ops.restore import rows
from raftdjango.storage.tables import SCHEMA
from tests.raftdjango.applier.replica import sql
from tests.raftdjango.cli.script import parse
from tests.raftdjango.ops.archives import contents
from tests.raftdjango.ops.commands import history, history_text, raftctl


class Site:
    """A monitoring site, whose checks have a public code, pings and alerts."""

    def __init__(self, shop):
        self.shop = shop
        self.run(
            "CREATE TABLE checks (id integer PRIMARY KEY, code text UNIQUE, hits integer)",
            "CREATE TABLE pings (id integer PRIMARY KEY, c REFERENCES checks ON DELETE CASCADE)",
            "CREATE TABLE alerts (id integer PRIMARY KEY, c REFERENCES checks ON DELETE SET NULL)",
        )
        self.run(
            *(f"INSERT INTO checks VALUES ({key}, 'code {key}', 0)" for key in range(1, 21)),
            "INSERT INTO pings SELECT id, id FROM checks",
            "INSERT INTO alerts SELECT id, id FROM checks",
        )
        shop.idle(60)
        self.before = contents(shop.connection)

    def run(self, *statements, **origin):
        """Commit one transaction, a tenth of a second after the previous one."""
        self.shop.idle(-0.9)
        return self.shop.write(*map(sql, statements), **origin)

    def delete(self, key, **origin):
        return self.run(f"DELETE FROM checks WHERE id = {key}", **origin)

    def commands(self):
        self.shop.flush()
        found = history()
        assert not found["problems"]
        return {change["index"]: change["undo"] for change in found["changes"] if change["undo"]}

    def undo(self, index):
        """Return the rows that the database would have after the command for a change."""
        return self.restore(self.commands()[index].removeprefix("manage.py raftctl "))

    def restore(self, command):
        self.shop.flush()
        request = parse_request(parse(*shlex.split(command)))
        with (
            tempfile.TemporaryDirectory() as directory,
            closing(sqlite3.connect(":memory:", isolation_level=None)) as copy,
        ):
            keys = Path(directory, "keys")
            file = rows._revert_change(request, keys, mock.Mock())
            self.shop.connection.backup(copy)
            copy.execute("ATTACH ? AS old", (str(file.path),))
            copy.execute("ATTACH ? AS change", (str(keys),))
            plan = RowPlan(copy, request.missing_rows, is_one_change=True)
            self.conflicts, self.notes = plan.conflicts, plan.notes
            return contents(copy)


@pytest.fixture
def site(shop):
    return Site(shop)


def missing(tables, name="checks"):
    return set(range(1, 21)) - {row[0] for row in tables[name]}


@pytest.mark.parametrize("request_number", [0, 1], ids=["script", "request"])
def test_a_row_returns_with_the_code_that_it_had_before(site, request_number):
    site.run("UPDATE checks SET hits = 5 WHERE id = 1", request=9)
    renaming = site.run("UPDATE checks SET code = 'throwaway' WHERE id = 1", request=request_number)
    site.run("UPDATE checks SET hits = hits + 1 WHERE id = 1", machine="n2")
    site.run("INSERT INTO pings VALUES (21, 1)", machine="n2")
    deletion = site.delete(1, request=request_number)

    after = site.undo(deletion)

    assert after["checks"][0] == (1, "code 1", 6)
    assert after["pings"] == [*site.before["pings"], (21, 1)]
    assert after["alerts"] == site.before["alerts"]
    output = history_text("--since", "2025-06-02")
    assert f"checks was updated just before the deletion, starting at index {renaming}." in output


def test_the_preview_mentions_only_modified_rows_that_the_change_deleted(site):
    deletion = site.run("DELETE FROM checks WHERE id IN (1, 2)")
    site.run("UPDATE checks SET hits = 7 WHERE id > 2", machine="n2")
    site.undo(deletion)
    assert site.notes == []

    site.run("INSERT INTO checks VALUES (2, 'another', 0)", machine="n2")
    assert site.undo(deletion)["checks"][:2] == [(1, "code 1", 0), (2, "another", 0)]
    assert site.notes[0].startswith("1 row in checks has been modified, or its primary key")


def test_an_old_update_is_kept(site):
    site.run("UPDATE checks SET code = 'new' WHERE id = 1")
    site.shop.idle(11)
    assert site.undo(site.delete(1))["checks"][0] == (1, "new", 0)


def test_a_row_returns_with_its_earlier_primary_key(site):
    site.run("CREATE TABLE codes (code text PRIMARY KEY)", "INSERT INTO codes VALUES ('public')")
    site.run("UPDATE codes SET code = 'throwaway'")
    assert site.undo(site.run("DELETE FROM codes"))["codes"] == [("public",)]


def test_children_that_were_detached_first_are_relinked(site):
    site.run("UPDATE alerts SET c = NULL WHERE c = 1", request=1)
    assert site.undo(site.delete(1, request=1)) == site.before


def test_other_deletions_stay_in_effect(site):
    site.delete(1, request=1)
    first = site.delete(2, request=2)
    site.delete(3, request=3)
    site.delete(4, machine="n2")
    site.run("DELETE FROM pings WHERE id = 5", machine="n2")
    site.run("UPDATE alerts SET c = NULL WHERE id = 5", machine="n2")
    site.run("UPDATE checks SET hits = 7 WHERE id = 5", machine="n2")
    site.run("DELETE FROM pings WHERE id = 6", request=2)
    site.delete(5, request=2)
    site.shop.idle(60)
    site.delete(7, request=2)
    site.run("DELETE FROM pings WHERE id = 8")

    after = site.undo(first)

    assert missing(after) == {1, 3, 4, 7}
    assert missing(after, "pings") == {1, 3, 4, 5, 7, 8}
    assert {key for key, check in after["alerts"] if check is None} == {1, 3, 4, 5, 7}
    assert (5, "code 5", 7) in after["checks"]


def test_a_client_that_deletes_in_a_loop_is_undone_by_one_command(site):
    indexes = []
    for key in range(1, series.LOOP_REQUESTS_MIN + 2):
        indexes.append(site.delete(key, request=key))
        site.run(f"DELETE FROM pings WHERE id = {max(key, 15)}", machine="n2")
    after = site.undo(indexes[0])
    assert after["checks"] == site.before["checks"]
    assert missing(after, "pings") == {15}


def test_a_large_deletion_is_merged_only_within_its_request(site, monkeypatch):
    monkeypatch.setattr(series, "LARGE_ROWS_MIN", 5)
    monkeypatch.setattr(series, "LOOP_REQUESTS_MIN", 2)
    site.delete(20, request=1)
    first = site.run("DELETE FROM pings WHERE id < 9", request=2)
    site.run("DELETE FROM checks WHERE id < 9", request=2)
    site.delete(19, request=3)
    after = site.undo(first)
    assert missing(after) == missing(after, "pings") == {19, 20}


def test_a_parent_that_was_deleted_later_is_a_conflict(site):
    child = site.run("DELETE FROM pings WHERE id = 1", request=1)
    site.delete(1, request=2)
    assert missing(site.undo(child)) == {1}
    assert site.conflicts == ["pings 1: The referenced row in checks does not exist."]


def test_a_file_returns_after_its_chunks_were_purged(site):
    site.run(*SCHEMA)
    for name in "ab":
        site.run(
            f"INSERT INTO raft_file_piece VALUES ('{name}', 0, x'00')",
            f"INSERT INTO raft_file VALUES ('default', '{name}', '{name}', 1, '', 0, 0)",
        )
    mistake = site.run("DELETE FROM raft_file WHERE name = 'a'", request=1)
    site.run("DELETE FROM raft_file", request=2)
    site.run("DELETE FROM raft_file_piece", request=3)
    after = site.undo(mistake)
    assert [row[1] for row in after["raft_file"]] == ["a"]
    assert [row[0] for row in after["raft_file_piece"]] == ["a"]


def test_a_trigger_does_not_alter_the_saved_rows(site):
    site.run("CREATE TRIGGER t AFTER INSERT ON pings BEGIN UPDATE checks SET hits = 9; END")
    assert site.undo(site.delete(1)) == site.before


def test_a_migration_separates_two_deletions(site):
    first = site.delete(1)
    site.run("ALTER TABLE checks DROP COLUMN hits", machine="n2")
    second = site.delete(2)
    assert missing(site.undo(first)) == {2}
    assert missing(site.undo(second)) == {1}
    with pytest.raises(OperationAborted, match=f"index {first + 1} is a schema change"):
        site.restore(f"restore --as-of {first - 1} --deleted-by {second} --missing-rows checks")


def test_what_cannot_be_undone_gets_no_command(site):
    site.run(
        "CREATE TABLE django_migrations (id integer PRIMARY KEY)",
        "INSERT INTO django_migrations VALUES (1), (2)",
        "CREATE TABLE keyless AS SELECT 1",
    )
    site.run("DELETE FROM django_migrations WHERE id = 1")
    assert not site.commands()
    assert "restore" not in history_text("--since", "2025-06-02")

    site.run("DELETE FROM keyless")
    site.run("DELETE FROM pings WHERE id = 1", "ALTER TABLE pings ADD COLUMN size")
    site.shop.apply(MigrationLock(b"holder", 60_000))
    site.run("DELETE FROM checks WHERE id = 2", "DELETE FROM django_migrations", fence=b"holder")
    assert missing(contents(site.shop.connection)) == {2}
    site.shop.restore("CREATE TABLE checks (id integer PRIMARY KEY, code text, hits integer)")
    assert not site.commands()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--as-of {first} --deleted-by {first} --missing-rows checks", "is not before"),
        ("--as-of {point} --deleted-by {first}-{last} --missing-rows checks", "one process"),
        ("--as-of {point} --deleted-by {first} --missing-rows alerts", "no rows from alerts"),
    ],
)
def test_a_mistyped_change_is_an_error(site, arguments, message):
    first = site.delete(1)
    last = site.delete(2, machine="n2")
    with pytest.raises(OperationAborted, match=message):
        site.restore("restore " + arguments.format(point=first - 1, first=first, last=last))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--as-of 1 --deleted-by 3-2 --missing-rows checks", "must be a log index"),
        ("--as-of 1 --deleted-by= --missing-rows checks", "must not be empty"),
        ("--as-of 1 --deleted-by 2", "requires --missing-rows"),
        ("file --deleted-by 2 --missing-rows checks", "requires a restore point"),
        ("--as-of 14:02 --as-of latest", "given twice"),
        ("--run 2026-12-26 --run latest", "given twice"),
        ("--as-of 1 --archive a --archive b", "given twice"),
        ("--as-of 1 --missing-rows checks --missing-rows pings", "given twice"),
    ],
)
def test_contradictory_options_are_rejected(arguments, message):
    with pytest.raises(CommandError, match=message):
        raftctl("restore", *arguments.split())
