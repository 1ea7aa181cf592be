"""Tests that a conflict error identifies the row's model and key, and the conflicting entry."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from django.db import transaction
from django.test import TransactionTestCase

from raftdjango.exceptions import ConstraintConflict, TransactionConflict
from raftdjango.formats.entries import (
    ApplyResult,
    ApplyResultKind,
    Barrier,
    BlindDelete,
    BlindUpdate,
    Command,
    Delete,
    Insert,
    Operation,
    Table,
    Update,
    ValidatedRead,
    WriteSet,
    encode_command,
)
from raftdjango.formats.sql.row_names import model_label, row_name
from raftdjango.node.applier.conflict_winners import ENTRIES_MAX, ConflictWinners
from tests.support.backend.block_support import meanwhile, overtaken
from tests.support.backend.helpers import applied_index, elsewhere, raw
from tests.support.backend.models import Account, Booking, Tag

if TYPE_CHECKING:
    from collections.abc import Callable

NOTES = Table("note", ("text", "id"), (1,))
APPLIED = ApplyResult(ApplyResultKind.APPLIED)
LOST = ApplyResult(ApplyResultKind.CONFLICT, table="note", key=(7,))


class TestNames(TransactionTestCase):
    def lost(self, read: Callable[[], object], others: Callable[[], object]) -> TransactionConflict:
        """Return the conflict raised when `others` changes data between `read` and the first write."""
        with pytest.raises(TransactionConflict) as caught, transaction.atomic():
            read()
            meanwhile(others)
            Tag.objects.create(slug="mine")
        assert caught.value.log_index == elsewhere(applied_index)
        return caught.value

    def test_conflict_names_the_row_that_was_read(self) -> None:
        ada = Account.objects.create(name="ada")
        bob = Account.objects.create(name="bob")
        accounts = Account.objects.order_by("name")
        for number, read in enumerate(
            (
                lambda: Account.objects.get(pk=ada.pk),
                lambda: list(accounts),
                lambda: list(accounts.values_list("balance", "id")),
                lambda: list(Account.objects.raw("SELECT * FROM backend_account")),
            )
        ):
            change = Account.objects.filter(name="ada")
            lost = self.lost(read, lambda n=number, change=change: change.update(balance=n + 1))
            assert (lost.model, lost.table) == ("backend.Account", "backend_account")
            assert lost.key == (ada.pk,)
            assert str(lost).startswith(
                f"Another transaction changed backend.Account {ada.pk} after this transaction had read it"
            )
        gone = Account.objects.filter(pk=bob.pk)
        lost = self.lost(lambda: Account.objects.get(name="bob"), gone.delete)
        assert lost.key == (bob.pk,)

    def test_conflict_names_only_the_model_if_the_row_is_unknown(self) -> None:
        """The changed row cannot be identified from these reads."""
        Account.objects.create(name="ada")
        Account.objects.create(name="bob")
        for number, read in enumerate(
            (
                Account.objects.count,
                lambda: list(Account.objects.values_list("balance")),
                lambda: list(Account.objects.all()),
                lambda: [raw("SELECT balance, %s FROM backend_account", ["x" * 2_000])],
            )
        ):
            lost = self.lost(
                read,
                lambda n=number: [
                    Account.objects.update(balance=n + 1),
                    Account.objects.create(name=f"new{n}"),
                ],
            )
            assert (lost.model, lost.key) == ("backend.Account", ())
            assert str(lost).startswith(
                "Another transaction changed rows of backend.Account that this transaction had read"
            )

    def test_conflict_on_a_join_names_no_model(self) -> None:
        booking = Booking.objects.create(account=Account.objects.create(name="ada"))
        query = Booking.objects.select_related("account")
        lost = self.lost(lambda: list(query), lambda: Booking.objects.update(amount=7))
        assert (lost.model, lost.key) == (None, ())
        assert Booking.objects.get() == booking

    def test_conflict_names_a_row_changed_during_the_proposal(self) -> None:
        Account.objects.create(name="ada")
        with overtaken(lambda: Account.objects.update(balance=5)):
            with pytest.raises(TransactionConflict) as caught, transaction.atomic():
                account = Account.objects.get(name="ada")
                account.balance += 1
                account.save()
        conflict = caught.value
        assert (conflict.model, conflict.key) == ("backend.Account", (account.pk,))
        assert conflict.log_index == applied_index()
        assert "Nothing was written. Retry the transaction" in str(conflict)


def test_table_without_a_model_has_no_model_label() -> None:
    assert TransactionConflict("lost").model is None
    assert ConstraintConflict("lost", table="gone").model is None
    assert model_label("backend_tag_accounts") == "backend.Tag_accounts"
    assert row_name("gone", (1, "a")) == "gone (1, 'a')"
    assert row_name("backend_tag", ("news",)) == "backend.Tag 'news'"
    assert row_name("backend_tag", ()) == "backend.Tag"


def command(*operations: Operation) -> bytes:
    return encode_command(Command(b"p", 0, WriteSet(1, operations)))


@pytest.mark.parametrize(
    "operation",
    [
        Insert(NOTES, ("x", 7)),
        Update(NOTES, (7,), b"d" * 16, ((0, "y"),)),
        Delete(NOTES, (7,), b"d" * 16),
        BlindUpdate(NOTES, ((6,), (7,)), ((0, "y"),)),
        BlindDelete(NOTES, ((7,),)),
    ],
)
def test_any_write_to_the_row_is_found_as_the_winner(operation: Operation) -> None:
    winners = ConflictWinners()
    winners.record(3, command(operation), APPLIED)
    winners.record(4, command(BlindDelete(NOTES, ((8,),))), APPLIED)
    assert winners.find(5, LOST) == 3


@pytest.mark.parametrize(
    "operation",
    [
        Update(NOTES, (7,), b"d" * 16, ()),
        ValidatedRead(NOTES, (7,), b"d" * 16),
        BlindDelete(Table("other", ("id",), (0,)), ((7,),)),
        Insert(NOTES, ("7", 8)),
    ],
)
def test_entry_that_did_not_change_the_row_is_not_the_winner(operation: Operation) -> None:
    winners = ConflictWinners()
    winners.record(3, command(operation), APPLIED)
    winners.record(4, encode_command(Command(b"p", 0, Barrier())), APPLIED)
    assert winners.find(5, LOST) == 0


def test_failed_and_later_entries_are_not_the_winner() -> None:
    change = command(BlindDelete(NOTES, ((7,),)))
    winners = ConflictWinners()
    winners.record(2, change, APPLIED)
    winners.record(3, change, LOST)
    winners.record(4, b"", None)
    winners.record(9, change, APPLIED)
    assert winners.find(5, LOST) == 2
    assert winners.find(10, LOST) == 9, "the last one"
    constraint = ApplyResult(ApplyResultKind.CONSTRAINT_CONFLICT, table="note", key=(7,))
    assert winners.find(5, constraint) == 0, "its key is the loser's own"


def test_memory_is_bounded() -> None:
    winners = ConflictWinners()
    winners.record(1, command(BlindDelete(NOTES, ((7,),))), APPLIED)
    large = Insert(NOTES, ("x" * 20_000, 7))
    winners.record(2, command(large), APPLIED)
    assert winners.find(99, LOST) == 1, "large ones are not kept"
    for index in range(3, 3 + ENTRIES_MAX):
        winners.record(index, command(BlindDelete(NOTES, ((8,),))), APPLIED)
    assert winners.find(9999, LOST) == 0
