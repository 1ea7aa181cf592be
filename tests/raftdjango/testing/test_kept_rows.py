"""Inside a `TestCase` writes bypass the applier, unless the test depends on replication."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F
from django.test import TestCase, TransactionTestCase

from raftdjango.consistency import at_least, last_write
from raftdjango.exceptions import ClusterUnavailable, NotReplicable, TransactionConflict
from raftdjango.testing.faults import FaultNotMet, conflict, inject, unavailable
from tests.support.backend.helpers import elsewhere, entries, raw
from tests.support.backend.models import Account, Booking, Tag


@pytest.fixture(autouse=True)
def unverified() -> Iterator[None]:
    options = connection.settings_dict["TEST"]
    before = options["VERIFY"]
    options["VERIFY"] = False
    yield
    options["VERIFY"] = before


def write_in_every_way() -> None:
    ada = Account.objects.create(name="ada", balance=1)
    Account.objects.bulk_create([Account(name="bob"), Account(name="cleo")])
    with transaction.atomic():
        Account.objects.update(balance=F("balance") + 1)
        Booking.objects.create(account=ada)
        with pytest.raises(IntegrityError), transaction.atomic():
            Tag.objects.create(slug="undone")
            Tag.objects.create(slug="undone")
    raw("INSERT INTO backend_tag (slug) VALUES ('raw')")
    Account.objects.get(name="cleo").delete()


def assert_written() -> None:
    balances = dict(Account.objects.values_list("name", "balance"))
    assert balances == {"ada": 2, "bob": 1}
    assert Booking.objects.get().account.name == "ada"
    assert [tag.slug for tag in Tag.objects.all()] == ["raw"]


class TestKeptAndCaptured(TestCase):
    """These tests run on a connection that has already replicated writes."""

    @classmethod
    def setUpClass(cls) -> None:
        Account.objects.create(name="before").delete()
        with transaction.atomic():
            Account.objects.create(name="before").delete()
        super().setUpClass()

    def test_injected_fault_keeps_earlier_writes(self) -> None:
        write_in_every_way()
        with inject(unavailable), pytest.raises(ClusterUnavailable), transaction.atomic():
            Account.objects.filter(name="ada").update(balance=F("balance") + 1)
        assert_written()


class TestKept(TestCase):
    def test_nothing_is_proposed(self) -> None:
        with entries() as found:
            write_in_every_way()
        assert not found
        assert_written()

    def test_unreplicable_writes_are_still_rejected(self) -> None:
        for sql in ("DELETE FROM raftdjango_outcome", "INSERT INTO sqlite_master VALUES (1)"):
            with pytest.raises(Exception, match=r"reserved for internal|may not be modified"):
                raw(sql)
        with connection.replication.as_statements():
            raw("CREATE TABLE keyless (name TEXT)")
        with pytest.raises(NotReplicable, match="primary key"):
            raw("INSERT INTO keyless VALUES ('x')")

    def test_a_write_can_be_waited_for(self) -> None:
        Account.objects.create(name="ada")
        with at_least(last_write("default"), "default"):
            assert Account.objects.count() == 1

    def test_faults_take_effect_as_soon_as_they_are_injected(self) -> None:
        write_in_every_way()
        with inject(unavailable), pytest.raises(ClusterUnavailable), transaction.atomic():
            Account.objects.filter(name="ada").update(balance=F("balance") + 1)
        with inject(conflict), pytest.raises(TransactionConflict), transaction.atomic():
            Account.objects.filter(name="ada").update(balance=7)
        assert_written()
        write = lambda: Account.objects.filter(name="bob").update(balance=F("balance") - 1)  # noqa: E731
        write()
        with inject(conflict):
            write()  # Retried automatically, as in production.
        assert Account.objects.get(name="bob").balance == -1

    def test_already_open_block_triggers_the_fault_when_it_commits(self) -> None:
        injected = inject(unavailable)
        with pytest.raises(ClusterUnavailable), transaction.atomic():
            Account.objects.create(name="ada")
            injected.__enter__()
            Account.objects.create(name="bob")
        injected.__exit__(None, None, None)
        assert not Account.objects.exists()
        with pytest.raises(FaultNotMet), transaction.atomic():
            Account.objects.create(name="ada")
            with inject(unavailable):
                Account.objects.create(name="bob")


class TestCommitted(TransactionTestCase):
    """Capture works on a connection whose statements `TestKept` compiled without capture."""

    def test_rows_are_captured(self) -> None:
        write_in_every_way()
        elsewhere(assert_written)
