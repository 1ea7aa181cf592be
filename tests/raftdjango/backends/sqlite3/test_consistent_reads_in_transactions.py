"""Tests of consistent reads inside transactions.

A transaction either starts with a consistent snapshot, or moves to a newer snapshot if its earlier
reads are still valid.
"""

from __future__ import annotations

import pytest
from django.db import connection, transaction
from django.test import override_settings

from raftdjango.consistency import at_least, bounded, linearizable, local
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.transaction import transaction_mode
from tests.support.backend.consistency_support import (
    Clock,
    Node,
    balance,
    clock,
    local_by_default,
    node,
)
from tests.support.backend.helpers import applied_index, elsewhere, far_key
from tests.support.backend.models import Account, Tag

__all__ = ["clock", "local_by_default", "node"]
pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("local_by_default")]


@pytest.fixture(autouse=True)
def _deferred():
    """Use DEFERRED: a transaction that locks before it reads never has a stale snapshot."""
    with transaction_mode("DEFERRED"):
        yield


def create(name: str) -> None:
    Tag.objects.create(slug=name)


def slugs() -> list[str]:
    return list(Tag.objects.order_by("slug").values_list("slug", flat=True))


def test_transaction_refreshes_once_at_its_start(node: Node) -> None:
    with linearizable(), transaction.atomic():
        assert balance() == 7
        node.behind(lambda: Account.objects.update(balance=8))
        assert balance() == 7
        with transaction.atomic(), local():
            assert balance() == 7
        assert balance() == 7
    assert len(node.asked) == 1


def test_level_entered_before_the_first_read_takes_effect(node: Node) -> None:
    """This happens with a decorated view under ATOMIC_REQUESTS."""
    with transaction.atomic():
        with linearizable():
            assert balance() == 7
            assert balance() == 7
        assert len(node.asked) == 1


def test_snapshot_is_renewed_if_earlier_reads_are_unchanged(node: Node) -> None:
    create("one")
    with transaction.atomic():
        assert slugs() == ["one"]
        with linearizable():
            assert slugs() == ["one"]
            assert balance() == 7
        assert not connection.replication.has_write_lock
        assert balance() == 7
        create("two")
    assert len(node.asked) == 1
    assert slugs() == ["one", "two"]


def test_renewing_the_snapshot_conflicts_if_earlier_reads_changed(node: Node) -> None:
    with (
        pytest.raises(TransactionConflict, match="this transaction had read"),
        transaction.atomic(),
    ):
        assert balance() == 0
        with linearizable():
            slugs()
    assert balance() == 7
    assert not connection.connection.in_transaction


def test_a_plain_select_for_update_shows_every_earlier_commit(node: Node) -> None:
    with transaction.atomic():
        assert Account.objects.select_for_update().get().balance == 7
    assert node.asked == []


def test_savepoints_survive_a_snapshot_renewal(node: Node) -> None:
    with transaction.atomic():
        slugs()
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            with linearizable():
                assert balance() == 7
            create("undone")
            1 / 0
        create("kept")
    assert slugs() == ["kept"]


def test_each_newly_entered_level_refreshes_again(node: Node) -> None:
    with transaction.atomic():
        with linearizable():
            assert balance() == 7
        node.behind(lambda: create("one"))
        slug_less = slugs()
        assert slug_less == []
        with pytest.raises(TransactionConflict), linearizable():
            slugs()
        transaction.set_rollback(True)
    assert len(node.asked) == 2


def test_default_consistency_applies_only_at_the_start(node: Node) -> None:
    with override_settings(RAFTDJANGO={"DEFAULT_CONSISTENCY": "linearizable"}):
        with transaction.atomic():
            assert balance() == 7
            with local():
                assert balance() == 7
            assert balance() == 7
        assert len(node.asked) == 1


def test_outer_level_applies_after_a_weaker_level_exits(node: Node) -> None:
    """The outer level applies as of the start of the transaction, not of its own `with` block."""
    with linearizable():
        assert balance() == 7
        node.behind(lambda: Account.objects.update(balance=8))
        less = local()
        less.__enter__()
        with transaction.atomic():
            less.__exit__(None, None, None)
            assert balance() == 8


def test_snapshot_can_be_renewed_after_a_write(node: Node) -> None:
    with transaction.atomic():
        create("mine")
        with linearizable():
            assert balance() == 7
            assert slugs() == ["mine"]
        create("too")
    assert slugs() == ["mine", "too"]


def test_a_block_that_began_immediate_keeps_the_lock_and_its_rows(node: Node) -> None:
    with transaction_mode("IMMEDIATE"), transaction.atomic():
        assert balance() == 7
        create("mine")
        with linearizable():
            assert slugs() == ["mine"]
        assert connection.replication.has_write_lock
    assert slugs() == ["mine"]


def test_unnoticed_lock_loss_is_detected_by_a_linearizable_read(node: Node) -> None:
    with (
        pytest.raises(TransactionConflict, match="this transaction had read"),
        transaction_mode("IMMEDIATE"),
        transaction.atomic(),
    ):
        assert slugs() == []
        node.client.unlock(connection.replication.transaction.lock.token)
        node.behind(lambda: create("other"))
        with linearizable():
            balance()


def test_an_empty_write_after_a_stale_read_hides_no_conflict(node: Node) -> None:
    with (
        pytest.raises(TransactionConflict, match="this transaction had read"),
        transaction.atomic(),
    ):
        ada = Account.objects.get(name="ada")
        assert Account.objects.filter(pk=far_key()).update(balance=1) == 0
        ada.balance += 1
        ada.save()
    assert balance() == 7


@pytest.mark.parametrize("mode", ["DEFERRED", "IMMEDIATE"])
def test_failed_refresh_keeps_the_snapshot(node: Node, mode: str) -> None:
    node.down = True
    with transaction_mode(mode), transaction.atomic():
        assert balance() == 0
        with linearizable(), pytest.raises(ClusterUnavailable):
            balance()
        elsewhere(lambda: create("other"))
        assert (slugs(), balance()) == ([], 0)
    assert slugs() == ["other"]


def test_failed_refresh_keeps_the_transactions_writes(node: Node) -> None:
    with transaction.atomic():
        create("mine")
        node.down = True
        with linearizable(), pytest.raises(ClusterUnavailable):
            balance()
        assert slugs() == ["mine"]
    assert slugs() == ["mine"]


def test_transaction_does_not_begin_if_the_refresh_fails(node: Node) -> None:
    node.down = True
    with pytest.raises(ClusterUnavailable), linearizable(), transaction.atomic():
        raise AssertionError("it has begun")
    assert connection.get_autocommit()
    assert not connection.in_atomic_block
    node.down = False
    with transaction.atomic():
        create("mine")


def test_bounded_read_in_a_transaction_refreshes_after_the_bound(node: Node, clock: Clock) -> None:
    with transaction.atomic():
        clock.now += 4
        with bounded(5):
            assert balance() == 0
        assert node.asked == []
        clock.now += 2
        with bounded(5):
            with pytest.raises(TransactionConflict):
                slugs()
            transaction.set_rollback(True)
    assert len(node.asked) == 1


def test_at_least_in_a_transaction_refreshes_only_for_a_later_index(node: Node) -> None:
    index = applied_index()
    with transaction.atomic():
        slugs()
        with at_least(index, "default"):
            slugs()
        assert node.asked == []
        with at_least(index + 1, "default"):
            assert balance() == 7
            assert balance() == 7
    assert len(node.asked) == 1


def test_at_least_renews_a_snapshot_older_than_the_applied_index(node: Node) -> None:
    index = applied_index()
    node.meanwhile.clear()
    with transaction.atomic():
        slugs()
        elsewhere(lambda: Account.objects.update(balance=3))
        with at_least(index + 1, "default"):
            assert balance() == 3
