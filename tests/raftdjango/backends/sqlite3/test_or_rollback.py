"""A failing INSERT OR ROLLBACK raises IntegrityError and rolls back the whole transaction."""

from __future__ import annotations

import pytest
from django.db import IntegrityError, transaction
from django.test import TransactionTestCase

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.helpers import elsewhere, entries, raw
from tests.support.backend.models import Account

TWICE = "INSERT OR ROLLBACK INTO backend_account (name, balance) VALUES ('ada', 0), ('ada', 0)"


class TestOrRollback(TransactionTestCase):
    def test_or_rollback_in_autocommit_is_not_retried(self) -> None:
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

    def test_statement_after_a_caught_or_rollback_conflicts(self) -> None:
        with pytest.raises(TransactionConflict, match="UNIQUE") as caught, transaction.atomic():
            Account.objects.create(name="undone")
            with pytest.raises(IntegrityError), transaction.atomic():
                raw(TWICE)
            with pytest.raises(TransactionConflict, match="rolled back the entire"):
                Account.objects.create(name="bob")
        assert isinstance(caught.value, TransactionConflict)
        assert elsewhere(Account.objects.count) == 0
        Account.objects.create(name="ada")

    def test_commit_after_a_caught_or_rollback_conflicts(self) -> None:
        with pytest.raises(TransactionConflict, match="UNIQUE"), transaction.atomic():
            Account.objects.create(name="undone")
            with pytest.raises(IntegrityError), transaction.atomic():
                raw(TWICE)
        assert elsewhere(Account.objects.count) == 0
