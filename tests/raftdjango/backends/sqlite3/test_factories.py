"""`text_factory` and `row_factory` affect what is fetched, never what is stored."""

from __future__ import annotations

import sqlite3
from typing import Any

import pytest
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

from raftdjango.transaction import transaction_mode
from tests.support.backend.blind_support import overtake
from tests.support.backend.block_support import change_elsewhere, fails
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account, Reading, Tag

pytestmark = pytest.mark.extended

TEXTS = [bytes, bytearray, lambda text: text.decode("ascii", "ignore"), lambda text: 7]


def as_dictionary(cursor: Any, row: tuple[Any, ...]) -> dict[str, Any]:
    return {column[0]: value for column, value in zip(cursor.description, row, strict=True)}


class OwnFactories:
    """Resets the factories after each test, because Django's teardown expects tuples and strings."""

    def tearDown(self) -> None:
        connection.connection.text_factory = str
        connection.connection.row_factory = None


def stored() -> Any:
    return elsewhere(lambda: raw("SELECT name, typeof(name), balance FROM backend_account"))


class TestStored(OwnFactories, TransactionTestCase):
    def write(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="fünf")
            raw("UPDATE backend_account SET name = 'sechs ü', balance = 3")
            raw("INSERT INTO backend_tag VALUES ('ü')")
            raw("UPDATE backend_tag SET slug = 'ö' WHERE slug = 'ü'")
            fails(lambda: raw("INSERT INTO backend_tag VALUES ('ö')"))
        assert stored() == [("sechs ü", "text", 3)]
        assert elsewhere(lambda: raw("SELECT slug FROM backend_tag")) == [("ö",)]

    def test_text_factories_do_not_change_what_is_stored(self) -> None:
        for factory in TEXTS:
            connection.close()
            connection.ensure_connection()
            connection.connection.text_factory = factory
            overtake(lambda: Reading.objects.create())
            self.write()
            with transaction.atomic():
                raw("CREATE TABLE made (id INTEGER PRIMARY KEY, name TEXT DEFAULT 'ü')")
                raw("INSERT INTO made (id) VALUES (1)")
            raw("UPDATE made SET id = 2")
            assert elsewhere(lambda: raw("SELECT * FROM made")) == [(2, "ü")]
            raw("DROP TABLE made")
            raw("DELETE FROM backend_account")
            raw("DELETE FROM backend_tag")

    def test_row_factories_do_not_change_what_is_stored(self) -> None:
        connection.ensure_connection()
        for factory in (sqlite3.Row, as_dictionary):
            connection.connection.row_factory = factory
            self.write()
            raw("DELETE FROM backend_account")
            raw("DELETE FROM backend_tag")

    def test_key_changed_by_text_factory_falls_back_to_the_write_lock(self) -> None:
        """The factory has changed the key, so the row itself cannot be locked."""
        Tag.objects.create(slug="ü")
        connection.connection.text_factory = lambda text: text.decode().upper()
        with transaction_mode("DEFERRED"), transaction.atomic():
            assert Tag.objects.select_for_update().get().slug == "Ü"
            assert connection.replication.has_write_lock


class TestFetched(OwnFactories, TransactionTestCase):
    def setUp(self) -> None:
        Account.objects.create(name="ada", balance=1)

    def test_the_text_factory_applies_to_fetched_rows(self) -> None:
        connection.connection.text_factory = bytes
        assert raw("SELECT name FROM backend_account") == [(b"ada",)]
        cursor = connection.connection.cursor()
        assert cursor.execute("SELECT name FROM backend_account").fetchone() == (b"ada",)
        assert list(cursor.execute("SELECT name FROM backend_account")) == [(b"ada",)]
        with transaction.atomic(), connection.chunked_cursor() as chunked:
            chunked.execute("SELECT name FROM backend_account")
            assert chunked.fetchone() == (b"ada",)

    def test_the_row_factory_applies_to_fetched_rows(self) -> None:
        connection.connection.row_factory = sqlite3.Row
        query = "SELECT id, name FROM backend_account"
        assert raw(query)[0]["name"] == "ada"
        assert connection.connection.cursor().execute(query).fetchone()["name"] == "ada"
        with transaction.atomic(), connection.chunked_cursor() as cursor:
            cursor.execute(query)
            assert cursor.fetchmany(2)[0]["name"] == "ada"
            assert cursor.fetchone() is None

    @pytest.mark.usefixtures("without_keep_lock")
    def test_factories_cause_no_false_conflict_in_a_replay(self) -> None:
        """The transaction continues, because the rows that it read are unchanged."""
        connection.connection.row_factory = sqlite3.Row
        connection.connection.text_factory = bytes
        with transaction.atomic():
            assert raw("SELECT name FROM backend_account")[0]["name"] == b"ada"
            elsewhere(lambda: Tag.objects.create(slug="another"))
            raw("INSERT INTO backend_tag VALUES ('mine')")
        assert elsewhere(Tag.objects.count) == 2

    def test_a_row_factory_hides_no_conflict(self) -> None:
        from raftdjango.exceptions import TransactionConflict

        connection.connection.row_factory = sqlite3.Row
        with pytest.raises(TransactionConflict), transaction.atomic():
            raw("SELECT balance FROM backend_account")
            change_elsewhere(balance=2)
            raw("INSERT INTO backend_tag VALUES ('mine')")


class TestNested(TestCase):
    def test_factories_do_not_change_what_a_test_case_stores(self) -> None:
        connection.connection.text_factory = lambda text: text.decode("ascii", "ignore")
        connection.connection.row_factory = as_dictionary
        with transaction.atomic():
            Account.objects.create(name="fünf")
            raw("UPDATE backend_account SET name = 'sechs ü'")
        connection.connection.text_factory = str
        connection.connection.row_factory = None
        assert raw("SELECT name FROM backend_account") == [("sechs ü",)]
