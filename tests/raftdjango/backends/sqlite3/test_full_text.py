"""Each node maintains its own full-text index, and all nodes return the same results."""

from __future__ import annotations

import pytest
from django.db import connection, models, transaction
from django.test import TestCase
from django.test.utils import isolate_apps

from raftdjango.exceptions import NotReplicable
from tests.raftdjango.backends.sqlite3.capture.project_triggers import (
    ProjectTriggers,
    rows_elsewhere,
    unverified,
)
from tests.support.backend.helpers import raw
from tests.support.backend.models import Account

pytestmark = pytest.mark.extended

TRIGGERS = (
    "CREATE TRIGGER found_insert AFTER INSERT ON backend_account BEGIN"
    " INSERT INTO found (rowid, name) VALUES (NEW.id, NEW.name); END",
    "CREATE TRIGGER found_delete AFTER DELETE ON backend_account BEGIN"
    " INSERT INTO found (found, rowid, name) VALUES ('delete', OLD.id, OLD.name); END",
    "CREATE TRIGGER found_update AFTER UPDATE ON backend_account BEGIN"
    " INSERT INTO found (found, rowid, name) VALUES ('delete', OLD.id, OLD.name);"
    " INSERT INTO found (rowid, name) VALUES (NEW.id, NEW.name); END",
)
SEARCH = (
    "SELECT name FROM backend_account WHERE id IN (SELECT rowid FROM found WHERE found MATCH '{}')"
)


def found(word: str) -> list[str]:
    """Names of the accounts that a search finds on any node."""
    return [str(name) for (name,) in rows_elsewhere(SEARCH.format(word))]


class TestExternalContentIndex(ProjectTriggers):
    schema = (
        "CREATE VIRTUAL TABLE found USING fts5 (name, content='backend_account', content_rowid='id')",
        *TRIGGERS,
    )

    def test_index_follows_inserts_updates_and_deletes(self) -> None:
        ada = Account.objects.create(name="ada lovelace")
        Account.objects.bulk_create([Account(name="ada yonath"), Account(name="grace")])
        assert found("ada") == ["ada lovelace", "ada yonath"]
        ada.name = "countess"
        ada.save()
        assert found("ada") == ["ada yonath"]
        assert found("countess") == ["countess"]
        Account.objects.filter(name__startswith="ada").delete()
        assert found("ada") == []
        Account.objects.all().delete()
        raw("INSERT INTO found (found) VALUES ('integrity-check')")

    def test_a_block_finds_its_own_rows_in_the_index(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="ada lovelace")
            assert raw(SEARCH.format("ada")) == [("ada lovelace",)]
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                Account.objects.create(name="ada yonath")
                raise ZeroDivisionError
            assert raw(SEARCH.format("ada")) == [("ada lovelace",)]
            Account.objects.update(name="grace")
        assert (found("ada"), found("grace")) == ([], ["grace"])

    def test_maintenance_commands_keep_the_index(self) -> None:
        Account.objects.create(name="ada")
        for command in ("rebuild", "optimize", "integrity-check"):
            raw("INSERT INTO found (found) VALUES (%s)", [command])
        assert found("ada") == ["ada"]

    def test_ranking_and_snippets_work(self) -> None:
        Account.objects.create(name="ada and ada")
        Account.objects.create(name="ada once and never again")
        sql = (
            "SELECT snippet(found, 0, '<', '>', '', 5) FROM found WHERE found MATCH 'ada'"
            " ORDER BY bm25(found)"
        )
        assert rows_elsewhere(sql) == [("<ada> and <ada>",), ("<ada> once and never again",)]

    def test_flush_empties_the_index(self) -> None:
        Account.objects.create(name="ada")
        connection.ops.execute_sql_flush(['DELETE FROM "backend_account"'])
        assert found("ada") == []
        raw("INSERT INTO found (found) VALUES ('integrity-check')")

    def test_writes_to_shadow_tables_are_rejected(self) -> None:
        for sql in ("DELETE FROM found_data", 'UPDATE "found_config" SET v = 1'):
            with pytest.raises(NotReplicable, match=r"found_.*Write to the virtual table"):
                raw(sql)


class TestStandaloneTable(ProjectTriggers):
    schema = ("CREATE VIRTUAL TABLE found USING fts5 (name)",)

    def test_table_can_be_written_in_raw_sql(self) -> None:
        raw("INSERT INTO found (rowid, name) VALUES (1, 'ada lovelace')")
        raw("INSERT INTO found (rowid, name) VALUES (%s, %s)", [2, "ada yonath"])
        with transaction.atomic():
            raw("UPDATE found SET name = 'grace' WHERE rowid = 1")
            raw("INSERT INTO found (rowid, name) VALUES (%s, %s)", [3, "ada three"])
            raw("INSERT INTO found (rowid, name) VALUES (%s, %s)", [4, "ada four"])
        sql = "SELECT rowid FROM found WHERE found MATCH 'ada'"
        assert rows_elsewhere(sql) == [(2,), (3,), (4,)]
        raw("DELETE FROM found WHERE rowid = 2")
        assert rows_elsewhere(sql) == [(3,), (4,)]

    def test_filling_the_table_needs_rowids_or_an_order(self) -> None:
        fill = "INSERT INTO found (name) SELECT name FROM backend_account"
        raw(fill)  # A migration on a new database has no rows to put in order.
        Account.objects.bulk_create([Account(id=1, name="bob"), Account(id=2, name="ada")])
        with transaction.atomic():
            for sql in (
                fill,
                'REPLACE INTO main."Found" SELECT name AS rowid FROM backend_account',
                f"{fill} WHERE id IN (SELECT id FROM backend_account ORDER BY id)",
                "WITH a AS (SELECT name FROM backend_account) INSERT INTO found SELECT * FROM a",
            ):
                with pytest.raises(NotReplicable, match=r'"found" in no particular.*ORDER BY'):
                    raw(sql)
            assert raw("SELECT * FROM found") == []
            raw(f"{fill} ORDER BY name")
            raw(f"{fill} WHERE id = 1")
            raw("INSERT INTO found (ROWID, name) SELECT id + 10, name FROM backend_account")
            raw("INSERT INTO found VALUES ((SELECT min(name) FROM backend_account)), ('cy')")
        rowids, names = zip(*rows_elsewhere("SELECT rowid, name FROM found"), strict=True)
        assert rowids == (1, 2, 3, 11, 12, 13, 14)
        assert names == ("ada", "bob", "bob", "bob", "ada", "ada", "cy")

    def test_table_can_be_written_with_named_parameters(self) -> None:
        insert = "INSERT INTO found (rowid, name) VALUES (%(id)s, %(b)s || ' :b %% ' || %(b)s)"
        with connection.cursor() as cursor:
            cursor.execute(insert, {"b": "a", "id": 1, "unused": None})
            cursor.executemany(insert, [{"id": 2, "b": "b"}, {"b": "c", "id": 3}])
            cursor.execute("UPDATE found SET name = $to WHERE rowid = :id", {"id": 3, "to": "d"})
            cursor.execute("CREATE INDEX named ON backend_account (name)", {})
            cursor.execute("DROP INDEX named", {})
        rows = rows_elsewhere("SELECT rowid, name FROM found")
        assert rows == [(1, "a :b % a"), (2, "b :b % b"), (3, "d")]

    @isolate_apps("tests.support.backend")
    def test_table_can_be_written_by_a_model(self) -> None:
        class Found(models.Model):
            rowid = models.IntegerField(primary_key=True)
            name = models.TextField()

            class Meta:
                app_label = "backend"
                db_table = "found"
                managed = False

        made = Found.objects.create(rowid=1, name="ada")
        made.name = "grace"
        made.save()
        assert rows_elsewhere("SELECT rowid, name FROM found") == [(1, "grace")]
        made.delete()
        assert rows_elsewhere("SELECT rowid, name FROM found") == []


class TestInsideOfTestCases(TestCase):
    """In a TestCase, the application and the applier share one connection."""

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        for sql in TestExternalContentIndex.schema:
            raw(sql)

    def test_a_test_case_indexes_each_row_once(self) -> None:
        Account.objects.create(name="ada lovelace")
        with transaction.atomic():
            Account.objects.create(name="ada yonath")
        assert raw("SELECT rowid FROM found WHERE found MATCH 'ada'") == [
            (pk,) for pk in Account.objects.values_list("pk", flat=True)
        ]
        Account.objects.all().delete()
        raw("INSERT INTO found (found) VALUES ('integrity-check')")
        assert raw("SELECT rowid FROM found WHERE found MATCH 'ada'") == []


class TestWithoutVerifyMode(TestInsideOfTestCases):
    """The same tests without verify mode, in which nothing is captured."""

    @classmethod
    def setUpClass(cls) -> None:
        cls.enterClassContext(unverified())
        super().setUpClass()

    def test_table_can_be_written_in_raw_sql(self) -> None:
        raw("INSERT INTO found (rowid, name) VALUES (7, 'seven')")
        assert raw("SELECT rowid FROM found WHERE found MATCH 'seven'") == [(7,)]
