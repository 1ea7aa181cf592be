"""Queries may use a project's custom functions and collations, but the schema may not."""

from __future__ import annotations

import pytest
from django.db import connection
from django.db.models import F, Func
from django.db.models.functions import Collate
from django.test import TransactionTestCase

from raftdjango.exceptions import NotReplicable
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account, Tag


class TestOwnFunctions(TransactionTestCase):
    def setUp(self) -> None:
        connection.ensure_connection()
        driver = connection.connection
        driver.create_collation("backwards", lambda a, b: (a < b) - (a > b))
        driver.create_function("shout", 1, lambda text: f"{text}!".upper(), deterministic=True)
        for name in ("ann", "bob"):
            Account.objects.create(name=name)

    def test_queries_and_updates_can_use_custom_functions(self) -> None:
        by_name = Account.objects.order_by(Collate("name", "backwards"))
        assert [account.name for account in by_name] == ["bob", "ann"]
        Account.objects.update(name=Func(F("name"), function="SHOUT"))
        names = elsewhere(lambda: raw("SELECT name FROM backend_account ORDER BY id"))
        assert names == [("ANN!",), ("BOB!",)]

    def test_custom_function_or_collation_in_the_schema_is_rejected(self) -> None:
        for sql, what in {
            "CREATE INDEX i ON backend_account (name COLLATE backwards)": "collation backwards",
            'CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT COLLATE "BackWards")': "collation BackW",
            "CREATE INDEX i ON backend_account (Shout(name))": r"function Shout\(\)",
            "CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT CHECK (shout(a) > ''))": "function shout",
            "CREATE TRIGGER t AFTER INSERT ON backend_account BEGIN"
            " UPDATE backend_booking SET note = shout(note); END": "function shout",
        }.items():
            with pytest.raises(NotReplicable, match=f"{what}.* is defined by the application"):
                raw(sql)

    def test_iterator_can_use_a_custom_collation(self) -> None:
        by_name = Account.objects.order_by(Collate("name", "backwards"))
        assert [account.name for account in by_name.iterator()] == ["bob", "ann"]

    def test_iterator_honors_case_sensitive_like(self) -> None:
        def found() -> list[Account]:
            raw("PRAGMA case_sensitive_like = ON")
            return list(Account.objects.filter(name__startswith="A").iterator())

        assert elsewhere(found) == []

    def test_write_to_a_table_that_uses_an_overridden_function_is_rejected(self) -> None:
        raw("CREATE INDEX lowered ON backend_account (lower(name))")
        self.addCleanup(raw, "DROP INDEX lowered")

        def write() -> None:
            connection.ensure_connection()
            connection.connection.create_function("lower", 1, str.lower, deterministic=True)
            Tag.objects.create(slug="fine")
            with pytest.raises(
                NotReplicable, match=r'"lowered" cannot be replicated\. The function lower\(\)'
            ):
                Account.objects.create(name="É")

        elsewhere(write)
        assert Account.objects.count() == 2

    def test_djangos_functions_are_allowed_in_the_schema(self) -> None:
        raw(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT CHECK (a REGEXP '^a' AND SIGN(id) = 1))"
        )
        raw("INSERT INTO t VALUES (1, 'ab')")
        assert elsewhere(lambda: raw("SELECT a FROM t")) == [("ab",)]
        raw("DROP TABLE t")
