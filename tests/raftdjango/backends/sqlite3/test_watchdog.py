"""A transaction continues after it is forced to yield the write lock at any point."""

from __future__ import annotations

import random
import threading
from contextlib import closing, suppress
from itertools import count
from typing import TYPE_CHECKING, Any

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F
from django.test import TransactionTestCase
from django.test.utils import CaptureQueriesContext

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.block_support import beside, change_elsewhere, given_way_at, meanwhile
from tests.support.backend.helpers import elsewhere, far_key, raw
from tests.support.backend.models import Account, Tag

pytestmark = pytest.mark.extended

if TYPE_CHECKING:
    from collections.abc import Callable

JOURNAL_IS_READ = "FROM temp.raftdjango_journal"
CATALOGUE_IS_READ = "FROM main.sqlite_master WHERE name"


def forget_tables() -> None:
    connection.replication.capture._clear_spec_cache()


class TestForcedYield(TransactionTestCase):
    """A forced yield is invisible to the application, whichever statement it interrupts."""

    def setUp(self) -> None:
        Account.objects.create(name="ada", balance=1)

    def survives_yield(self, part: str, action: Callable[[], Any]) -> Any:
        """Force a yield while `action` executes SQL that contains `part`, and check the commit."""
        before = Account.objects.get(name="ada").balance
        with transaction.atomic():
            Account.objects.filter(name="ada").update(balance=F("balance") + 1)
            with given_way_at(part) as met:
                result = action()
            assert met
            assert Account.objects.get(name="ada").balance >= before + 1
            Account.objects.filter(name="ada").update(balance=F("balance") + 1)
        assert Account.objects.get(name="ada").balance == before + 2
        assert elsewhere(lambda: Account.objects.get(name="ada").balance) == before + 2
        return result

    def test_a_block_survives_an_interrupted_statement(self) -> None:
        assert self.survives_yield("UPDATE", lambda: Account.objects.update(name="ada")) == 1

    def test_a_block_survives_an_interrupted_read(self) -> None:
        assert self.survives_yield("count", lambda: Account.objects.count()) == 1

    def test_a_block_that_wrote_to_a_full_text_index_survives_an_interrupted_read(self) -> None:
        raw("CREATE VIRTUAL TABLE found USING fts5 (name)")
        self.addCleanup(raw, "DROP TABLE found")

        def index_and_count() -> int:
            raw("INSERT INTO found VALUES ('ada')")
            return Account.objects.count()

        assert self.survives_yield("COUNT", index_and_count) == 1
        assert raw("SELECT name FROM found WHERE found MATCH 'ada'") == [("ada",)]

    def test_a_block_with_a_half_read_query_survives_an_interrupted_read(self) -> None:
        def count_beside_it() -> int:
            with closing(connection.connection.execute("VALUES (1), (2), (3)")):
                return Account.objects.count()

        assert self.survives_yield("COUNT", count_beside_it) == 1

    def test_interrupted_statement_is_logged_once(self) -> None:
        with CaptureQueriesContext(connection) as queries:
            self.survives_yield(
                "UPDATE", lambda: Account.objects.filter(name="ada").update(name="ada")
            )
        assert sum("UPDATE" in query["sql"] for query in queries) == 3, "each is logged once"

    def test_query_logging_executes_no_quote_statement(self) -> None:
        with given_way_at("QUOTE") as met, CaptureQueriesContext(connection) as queries:
            Account.objects.filter(name="o'hara").update(balance=5)
        assert not met
        assert "'o''hara'" in queries[0]["sql"]

    def test_a_block_survives_an_interrupted_iterator(self) -> None:
        assert len(self.survives_yield("SELECT", lambda: list(Account.objects.iterator()))) == 1

    def test_a_block_survives_an_interrupted_savepoint(self) -> None:
        def undone() -> None:
            savepoint = connection.savepoint()
            Account.objects.create(name="bob")
            transaction.savepoint_rollback(savepoint)

        self.survives_yield("SAVEPOINT", undone)
        assert Account.objects.count() == 1

    def test_a_block_survives_an_interrupted_select_for_update(self) -> None:
        assert (
            len(
                self.survives_yield(
                    'SELECT "backend', lambda: list(Account.objects.select_for_update())
                )
            )
            == 1
        )

    def test_a_block_survives_an_interrupted_schema_lookup(self) -> None:
        def for_update() -> None:
            forget_tables()
            list(Account.objects.select_for_update().all())

        self.survives_yield(CATALOGUE_IS_READ, for_update)

    def test_a_block_survives_interrupted_trigger_creation(self) -> None:
        connection.close()
        self.survives_yield("CREATE TEMP TRIGGER", lambda: Tag.objects.create(slug="x"))
        assert Tag.objects.count() == 1

    def test_a_block_survives_a_yield_after_a_write_that_found_no_row(self) -> None:
        with transaction.atomic():
            assert Account.objects.filter(pk=999).update(balance=7) == 0
            lock = connection.replication.transaction.lock
            hold = lock.hold
            with given_way_at("INSERT INTO") as met:
                Account.objects.create(name="bob")
            assert met
            assert hold is not None
            assert lock.hold is not hold
        assert Account.objects.filter(name="bob").exists()

    def test_a_block_survives_an_interrupted_commit(self) -> None:
        with given_way_at(JOURNAL_IS_READ) as met, transaction.atomic():
            Account.objects.create(name="bob")
            Account.objects.create(name="carl")
        assert met
        assert Account.objects.count() == 3

    def test_a_block_survives_an_interrupted_schema_statement(self) -> None:
        for part in ("DROP TRIGGER", "CREATE TABLE", "INSERT INTO temp.raftdjango_journal"):
            self.survives_yield(part, lambda: raw("CREATE TABLE fresh (id INTEGER PRIMARY KEY)"))
            assert "fresh" in connection.introspection.table_names()
            raw("DROP TABLE fresh")

    def test_a_block_survives_repeated_yields(self) -> None:
        """Each statement is interrupted, and each yield has writes to roll back."""
        with transaction.atomic():
            for number in range(5):
                with given_way_at("INSERT INTO") as met:
                    Account.objects.create(name=f"new{number}")
                assert met
                with given_way_at("SELECT") as met:
                    assert Account.objects.count() == number + 2
                assert met
        assert Account.objects.count() == 6

    def test_concurrent_commits_are_visible_after_a_yield(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="bob")
            meanwhile(lambda: Account.objects.create(name="carl"))
            assert Account.objects.count() == 3

    def test_read_that_changed_during_a_yield_conflicts(self) -> None:
        with pytest.raises(TransactionConflict) as caught, transaction.atomic():
            assert Account.objects.get(name="ada").balance == 1
            Account.objects.create(name="bob")
            change_elsewhere(balance=7)
            Account.objects.create(name="carl")
        assert caught.value.model == "backend.Account"
        assert list(Account.objects.values_list("name", "balance")) == [("ada", 7)]

    def test_interrupted_autocommit_write_is_retried(self) -> None:
        with given_way_at(JOURNAL_IS_READ) as met:
            raw("UPDATE backend_account SET balance = balance + 1 WHERE name = 'ada'")
        assert met
        assert Account.objects.get().balance == 2
        Account.objects.update(balance=1)

    def test_autocommit_write_interrupted_before_writing_is_retried(self) -> None:
        forget_tables()
        with given_way_at(CATALOGUE_IS_READ) as met:
            raw("INSERT INTO backend_account (name, balance) VALUES ('bob', lower(0))")
        assert met
        Account.objects.filter(name="bob").delete()


class TestYieldAtEveryPoint(TransactionTestCase):
    def test_a_block_yields_at_each_of_its_own_and_the_backends_statements(self) -> None:
        for skip in count():
            connection.close()
            connection.ensure_connection()
            with given_way_at("", skip=skip) as met, transaction.atomic():
                before = Account.objects.count()
                account = Account.objects.create(name=str(skip))
                with suppress(IntegrityError), transaction.atomic():
                    Account.objects.create(name=str(skip))
                Account.objects.select_for_update().get(pk=account.pk).tags.create(slug=str(skip))
            assert (before, Tag.objects.get(accounts=account).slug) == (skip, str(skip)), met
            if not met:
                break

    def test_a_block_that_swallows_errors_saves_all_while_it_is_made_to_yield_at_random(
        self,
    ) -> None:
        connection.ensure_connection()
        own = connection.replication.transaction
        is_over = threading.Event()

        def disturb() -> None:
            while not is_over.wait(random.uniform(0, 0.03)):
                own.yield_lock()
                Tag.objects.create(slug=str(far_key()))

        told = {}
        with beside(disturb):
            try:
                for name in map(str, range(30)):
                    with transaction.atomic():
                        told[name] = Account.objects.create(name=name).pk
                        for _ in range(5):
                            with suppress(Exception), transaction.atomic():
                                account = Account.objects.select_for_update().get(name=name)
                                account.balance += 1
                                account.save()
            finally:
                is_over.set()
        assert dict(Account.objects.filter(balance=5).values_list("name", "pk")) == told


class TestForeignKeysOff(TransactionTestCase):
    """With foreign keys off, nothing prevents a journal row from being committed locally."""

    def test_statement_is_not_journaled_outside_of_the_transaction(self) -> None:
        replication = connection.replication
        original = replication.capture.schema_changed

        def change_and_yield() -> None:
            original()
            del replication.capture.schema_changed
            elsewhere(replication.transaction.yield_lock)

        connection.disable_constraint_checking()
        try:
            with transaction.atomic():
                raw("UPDATE backend_account SET balance = 1")
                replication.capture.schema_changed = change_and_yield
                raw("REINDEX backend_account")
            assert replication.capture.length() == 0
        finally:
            connection.enable_constraint_checking()
