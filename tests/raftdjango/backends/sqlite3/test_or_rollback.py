"""INSERT OR ROLLBACK that meets a constraint: as with stock SQLite, an IntegrityError that ends all."""

from __future__ import annotations

import pytest
from django.db import IntegrityError, transaction
from django.test import TransactionTestCase

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.helpers import elsewhere, entries, raw
from tests.support.backend.models import Account

TWICE = "INSERT OR ROLLBACK INTO backend_account (name, balance) VALUES ('ada', 0), ('ada', 0)"


class TestOrRollback(TransactionTestCase):
    def test_or_rollback_outside_of_a_block_is_not_repeated(self) -> None:
        with entries() as found, pytest.raises(IntegrityError, match="UNIQUE"):
            raw(TWICE)
        assert not found
        Account.objects.create(name="ada")

    def test_or_rollback_undoes_the_block_without_a_conflict(self) -> None:
        with pytest.raises(IntegrityError, match="UNIQUE") as caught, transaction.atomic():
            Account.objects.create(name="undone")
            raw(TWICE)
        assert not isinstance(caught.value, TransactionConflict)
        assert elsewhere(Account.objects.count) == 0

    def test_a_block_that_goes_on(self) -> None:
        with pytest.raises(TransactionConflict, match="UNIQUE") as caught, transaction.atomic():
            Account.objects.create(name="undone")
            with pytest.raises(IntegrityError), transaction.atomic():
                raw(TWICE)
            with pytest.raises(TransactionConflict, match="rolled back the entire"):
                Account.objects.create(name="bob")
        assert isinstance(caught.value, TransactionConflict)
        assert elsewhere(Account.objects.count) == 0
        Account.objects.create(name="ada")

    def test_a_block_that_only_ends(self) -> None:
        with pytest.raises(TransactionConflict, match="UNIQUE"), transaction.atomic():
            Account.objects.create(name="undone")
            with pytest.raises(IntegrityError), transaction.atomic():
                raw(TWICE)
        assert elsewhere(Account.objects.count) == 0
