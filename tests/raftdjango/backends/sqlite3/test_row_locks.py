"""Other transactions wait for, skip or fail on rows that `select_for_update()` has locked."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import row_locks
from raftdjango.exceptions import TransactionConflict
from raftdjango.node.write_lock import leader
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import (
    balance,
    beside,
    create,
    give_way,
    has_lock,
    keeper,
    kept_open,
    lose_lock,
    meanwhile,
    names,
    overtaken,
)
from tests.support.backend.helpers import elsewhere, entries, raw, together
from tests.support.backend.models import Account, Booking, Tag
from tests.support.backend.yielding import slow_to_yield
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("without_keep_lock")]
ROUNDS = 6


@pytest.fixture(autouse=True)
def _two_accounts(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(leader, "HOLD_BACK_TIMEOUT_S", 0.05)
    create("ada")
    create("bob")
    with slow_to_yield():
        yield
    assert (keeper().holder, len(keeper().rows)) == (None, 0), "a lock was left"


def locked(name: str, **options: bool) -> Account:
    return Account.objects.select_for_update(**options).get(name=name)


def add_one(account: Account) -> None:
    account.balance += 1
    account.save()


def kept(name: str) -> Any:
    """Hold the row lock, but not the write lock, in another transaction.

    When that transaction resumes, it increments the balance.
    """
    return kept_open(lambda: locked(name, nowait=True), add_one)


def queue() -> Any:
    return Account.objects.filter(balance=0).order_by("name").select_for_update(skip_locked=True)


def test_only_the_plain_form_takes_the_write_lock():
    for options in ({}, {"nowait": True}, {"skip_locked": True}):
        with transaction.atomic():
            locked("ada", **options)
            assert (has_lock(), len(keeper().rows)) == (not options, 1)


def test_outside_of_a_transaction_nothing_is_locked():
    with kept("ada"):
        assert locked("ada", nowait=True).balance == 0


def test_read_only_transaction_releases_its_rows_without_an_entry():
    for end in (names, lambda: 1 / 0):
        with entries() as found, suppress(ZeroDivisionError), transaction.atomic():
            locked("ada")
            end()
        assert (found, len(keeper().rows)) == ([], 0)


def test_waiter_for_a_row_releases_the_write_lock_and_reads_the_new_value():
    @transaction.atomic
    def block() -> int:
        key = create("carl").pk
        add_one(locked("ada"))
        return key

    with kept("ada") as resume, beside(block) as waiter:
        wait_until(lambda: keeper().rows.requested_row_count, "a waiter for rows")
        create("dora")
        resume()
    assert (balance(), Account.objects.get(name="carl").pk) == (2, waiter.result())


def test_a_writer_of_a_locked_row_waits_and_keeps_its_keys():
    @transaction.atomic
    def block() -> int:
        locked("bob")
        key = create("carl").pk
        Account.objects.filter(name="ada").update(balance=F("balance") + 10)
        return key

    with kept("ada") as resume, beside(block) as writer:
        wait_until(lambda: keeper().rows.requested_row_count, "a waiter for rows")
        create("dora")
        assert names() == ["ada", "bob", "dora"]
        resume()
    assert (balance(), Account.objects.get(name="carl").pk) == (11, writer.result())


def test_a_writer_that_has_read_a_locked_row_loses_no_update():
    def block() -> None:
        with suppress(TransactionConflict), transaction.atomic():
            transaction.on_commit(lambda: made.append(1))
            add_one(Account.objects.get(name="ada"))

    made: list[int] = []
    with kept("ada") as resume, beside(block):
        wait_until(lambda: keeper().rows.requested_row_count, "a waiter for rows")
        resume()
    assert balance() == 1 + len(made)


WRITES: dict[str, Callable[[int], Any]] = {
    "by key": lambda key: Account.objects.filter(pk=key).update(balance=F("balance") + 10),
    "by name": lambda _: Account.objects.filter(name="ada").update(balance=F("balance") + 10),
    "raw": lambda key: raw(
        "UPDATE backend_account SET balance = abs(balance + 10) WHERE id = %s", [key]
    ),
}


@pytest.mark.parametrize("name", WRITES)
def test_autocommit_write_waits_for_a_locked_row(name):
    key = Account.objects.get(name="ada").pk
    with kept("ada") as resume, beside(lambda: WRITES[name](key)):
        wait_until(lambda: keeper().rows.requested_row_count, "a waiter for rows")
        resume()
    assert balance() == 11


def test_writers_of_other_rows_do_not_wait():
    with kept("ada"):
        with transaction.atomic():
            add_one(locked("bob"))
        Account.objects.filter(name="bob").update(balance=F("balance") + 1)
        assert len(keeper().rows) == 1
    assert balance("bob") == 2


def test_nowait_raises_immediately_and_the_transaction_can_continue():
    with kept("ada"), transaction.atomic():
        with pytest.raises(DatabaseError, match="is locked by another transaction"):
            locked("ada", nowait=True)
        add_one(locked("bob", nowait=True))
    assert (balance(), balance("bob")) == (1, 1)


def test_skip_locked_skips_locked_rows():
    with kept("ada"):
        with transaction.atomic():
            assert [account.name for account in queue()[:1]] == ["bob"]
            assert [account.name for account in queue()] == ["bob"]
        with transaction.atomic():
            assert queue().filter(name="ada").first() is None


def test_worker_that_found_no_job_keeps_its_snapshot():
    Account.objects.update(balance=1)
    with transaction.atomic():
        assert not queue()
        elsewhere(lambda: create("carl"))
        assert names() == ["ada", "bob"]


def test_a_worker_whose_jobs_are_always_done_already_takes_the_write_lock(monkeypatch):
    """On a slow machine, other workers may finish each job before this worker locks it."""
    for number in range(10):
        create(f"job {number}")
    lock = connection.replication.transaction.lock
    acquire_rows = lock.acquire_rows

    def come_too_late(*arguments, **options):
        if lock.hold is None:
            elsewhere(lambda: add_one(Account.objects.filter(balance=0).order_by("name")[0]))
        return acquire_rows(*arguments, **options)

    monkeypatch.setattr(row_locks, "SKIP_LOCKED_TIMEOUT_S", 0, raising=False)
    monkeypatch.setattr(lock, "acquire_rows", come_too_late)
    with transaction.atomic():
        job = queue().first()
        assert job.name == "job 1"
        add_one(job)


TAKES: dict[str, Callable[[], list[Account]]] = {
    "the first": lambda: [queue().first()],
    "a full batch": lambda: list(queue()[:2]),
    "a batch that is not full": lambda: list(queue()[:10]),
    "all": lambda: list(queue()),
    "the second": lambda: list(queue()[1:2]),
}


@pytest.mark.parametrize("name", TAKES)
def test_newer_job_that_sorts_first_does_not_conflict(name):
    with transaction.atomic():
        jobs = TAKES[name]()
        elsewhere(lambda: create("abe"))
        for job in jobs:
            add_one(job)
        Tag.objects.create(slug="done")
    assert set(Account.objects.filter(balance=1)) == set(jobs)


def test_empty_skip_locked_result_is_validated():
    """Otherwise two transactions could both add the missing job."""
    with pytest.raises(TransactionConflict), transaction.atomic():
        assert not queue().filter(name__lt="ad").exists()
        elsewhere(lambda: create("abe"))
        create("abel")


def test_queue_workers_run_side_by_side_and_do_each_job_once():
    Account.objects.bulk_create(Account(name=str(n)) for n in range(3 * ROUNDS - 2))
    all_have_one = threading.Barrier(3)

    def work(_: int) -> None:
        for _ in range(ROUNDS):
            with transaction.atomic():
                job = queue().first()
                all_have_one.wait(60)
                Booking.objects.create(account=job)
                add_one(job)
            all_have_one.wait(60)

    together(work, 3)
    assert set(Account.objects.values_list("balance", flat=True)) == {1}
    assert Booking.objects.count() == 3 * ROUNDS


def test_a_deadlock_ends_and_loses_no_update():
    both_have_one = threading.Barrier(2)

    def work(number: int) -> bool:
        with suppress(TransactionConflict):
            with transaction.atomic():
                first = locked(("ada", "bob")[number], nowait=True)
                both_have_one.wait(60)
                add_one(locked(("bob", "ada")[number]))
                add_one(first)
            return True
        return False

    made = sum(together(work, 2))
    assert balance() == balance("bob") == made >= 1


def test_a_holder_that_yields_keeps_its_rows():
    with transaction.atomic():
        ada = locked("ada")
        assert meanwhile(transaction.atomic(lambda: queue().first().name)) == "bob"
        add_one(ada)
    assert balance() == 1


def test_change_after_losing_a_row_lock_is_a_conflict():
    def change() -> None:
        Account.objects.filter(name="ada").update(balance=F("balance") + 5)

    with pytest.raises(TransactionConflict) as caught, transaction.atomic():
        ada = locked("ada")
        lose_lock()
        elsewhere(change)
        Booking.objects.create(account=ada)
    assert (caught.value.model, caught.value.key) == ("backend.Account", (ada.pk,))
    for options in ({}, {"skip_locked": True}):
        with overtaken(change), pytest.raises(TransactionConflict), transaction.atomic():
            Booking.objects.create(account=locked("ada", **options))
    assert not Booking.objects.exists()


def test_locking_a_row_reads_its_latest_value():
    for n, options in enumerate(({}, {"nowait": True}, {"skip_locked": True})):
        with transaction.atomic():
            Tag.objects.exists()
            give_way()
            elsewhere(lambda: add_one(Account.objects.get(name="ada")))
            assert locked("ada", **options).balance == n + 1


@pytest.mark.parametrize("mode", ["IMMEDIATE", "DEFERRED"])
def test_concurrent_code_loses_no_update_and_creates_each_row_once(mode):
    def caught(name: str) -> bool:
        with suppress(IntegrityError), transaction.atomic():
            return bool(Tag.objects.create(slug=name))
        return False

    def block(name: str) -> list[bool]:
        add_one(locked("ada"))
        Account.objects.filter(name="bob").update(balance=F("balance") + 1)
        return [
            Account.objects.get_or_create(name=name)[1],
            Account.objects.update_or_create(name=f"{name}!", defaults={"balance": 7})[1],
            caught(name),
        ]

    @transaction_mode(mode, timeout=60)
    def work(_: int) -> list[bool]:
        return [made for n in range(ROUNDS) for made in transaction.atomic(block)(str(n))]

    assert {sum(created) for created in zip(*together(work, 4), strict=True)} == {1}
    assert balance() == balance("bob") == 4 * ROUNDS


@pytest.mark.parametrize("deletes", [False, True])
def test_writer_of_a_locked_row_gets_the_row_count_after_the_wait(deletes):
    @transaction.atomic
    def block() -> int:
        waiting = Account.objects.filter(name="ada", balance=0)
        return waiting._raw_delete("default") if deletes else waiting.update(name="eve")

    with kept("ada") as resume, beside(block) as writer:
        wait_until(lambda: keeper().rows.requested_row_count, "a waiter for rows")
        resume()
    assert (writer.result(), names(), balance()) == (0, ["ada", "bob"], 1)


def test_many_new_rows_do_not_wait_for_a_locked_one():
    with kept("ada"):
        Account.objects.bulk_create(Account(name=f"new {number}") for number in range(600))
        assert len(keeper().rows) == 1
