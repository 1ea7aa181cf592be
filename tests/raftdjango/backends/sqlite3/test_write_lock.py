"""Tests of when transactions take the cluster's write lock, and what happens if they lose it."""

from __future__ import annotations

import math
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
from django.core.handlers.base import BaseHandler
from django.db import connection, connections, models, transaction
from django.db.models import Count, F, Max
from django.test.utils import isolate_apps

from raftdjango.backends.sqlite3 import history, lock_hold, write_lock
from raftdjango.backends.sqlite3.lock_hold import HoldLimits, HoldPhase
from raftdjango.exceptions import ClusterUnavailable, NotReplicable, TransactionConflict
from raftdjango.formats.wire.application_pb2 import LockState
from raftdjango.node.write_lock import leader
from raftdjango.transaction import atomic_retry, transaction_mode
from tests.support.backend.block_support import (
    INSERT,
    balance,
    beside,
    change_elsewhere,
    create,
    give_way,
    has_lock,
    keeper,
    kept_open,
    lose_lock,
    meanwhile,
    names,
    overtaken,
    until_wanted,
)
from tests.support.backend.helpers import elsewhere, raw, together
from tests.support.backend.models import Account, Booking, Tag
from tests.support.backend.yielding import age_hold, slow_to_yield
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("without_keep_lock")]
ENDLESS = (
    "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n)"
    " UPDATE backend_account SET balance = (SELECT count(*) FROM n)"
)


@pytest.fixture(autouse=True)
def ada() -> Iterator[Account]:
    yield Account.objects.create(name="ada", balance=1)
    assert (keeper().holder, len(keeper().rows)) == (None, 0), "a lock was left"


@pytest.fixture
def long_timeouts() -> Iterator[None]:
    """Prevent lock holders from being treated as idle, however busy the machine is."""
    with slow_to_yield():
        yield


@pytest.fixture
def reader_limit_s(monkeypatch: pytest.MonkeyPatch) -> float:
    """Shorten the time for which a transaction that has only read may keep others waiting."""
    for module in (lock_hold, write_lock):
        monkeypatch.setattr(module, "READER_HOLD_LIMIT_S", 0.1)
    return 0.1


@contextmanager
def options(**values: Any) -> Iterator[None]:
    connection.close()
    try:
        with mock.patch.dict(connection.settings_dict["OPTIONS"], values):
            yield
    finally:
        connection.close()


def locked_after() -> list[bool]:
    """Return whether the lock is held after `atomic()` begins, after a query and after a write."""
    with transaction.atomic():
        found = [has_lock()]
        for statement in (names, lambda: Account.objects.update(balance=F("balance") + 1)):
            statement()
            found.append(has_lock())
    assert not has_lock()
    return found


def keys() -> dict[str, int]:
    return dict(Account.objects.values_list("name", "pk"))


# Modes ------------------------------------------------------------------------------------------

LOCKED_AFTER = {
    "IMMEDIATE": [True, True, True],
    "exclusive": [True, True, True],
    None: [False, True, True],
    "DEFERRED": [False, False, True],
}


@pytest.mark.parametrize("mode", LOCKED_AFTER)
def test_the_mode_says_when_the_lock_is_taken(mode):
    with options(transaction_mode=mode):
        assert locked_after() == LOCKED_AFTER[mode]
        for chosen in filter(None, LOCKED_AFTER):
            with transaction_mode(chosen):
                assert locked_after() == LOCKED_AFTER[chosen]


def limits_after_a_write() -> tuple[float, HoldPhase, float]:
    with transaction.atomic():
        create("bob")
        hold = connection.replication.transaction.lock.hold
        transaction.set_rollback(True)
        return hold.limits.idle_s, hold.phase, hold.total_limit_s


@pytest.mark.parametrize("mode", ["IMMEDIATE", None, "DEFERRED"])
def test_a_holder_that_has_written_keeps_the_lock_for_a_minute(mode):
    with options(transaction_mode=mode, timeout=7):
        assert limits_after_a_write() == (60, HoldPhase.FIRM, 60)


def test_explicit_mode_overrides_the_default_limits():
    with transaction_mode("DEFERRED"):
        assert limits_after_a_write() == (0.2, HoldPhase.SOFT, math.inf)


def add_one() -> None:
    Account.objects.filter(name="ada").update(balance=F("balance") + 1)


@pytest.mark.parametrize("mode", [None, "DEFERRED"])
def test_a_writer_that_pauses_keeps_the_others_waiting(mode, reader_limit_s):
    with options(transaction_mode=mode, timeout=600), ThreadPoolExecutor() as threads:
        with transaction.atomic():
            create("bob")
            ada = Account.objects.get(name="ada")
            other = threads.submit(elsewhere, add_one)
            wait_until(lambda: len(keeper()) > 1, "the other to wait")
            time.sleep(reader_limit_s + 0.3)
            ada.balance *= 10
            ada.save()
        other.result()
    assert Account.objects.get(name="ada").balance == 11


@pytest.mark.usefixtures("reader_limit_s")
@pytest.mark.parametrize("is_one_query", [False, True], ids=["many queries", "one query"])
def test_busy_reader_yields_to_a_writer_and_keeps_its_snapshot(is_one_query):
    with options(timeout=600), ThreadPoolExecutor() as threads, transaction.atomic():
        assert names() == ["ada"]
        other = threads.submit(elsewhere, lambda: create("bob"))
        if is_one_query:
            connection.connection.create_function("await_other", 0, lambda: other.result(20).pk)
            connection.cursor().execute("SELECT await_other()")
        else:
            hold = connection.replication.transaction.lock.hold or mock.Mock()
            with mock.patch.object(hold.limits, "reader_idle_s", 600):
                wait_until(lambda: names() and other.done(), "the other", timeout_s=20)
        assert names() == ["ada"]
    assert names() == ["ada", "bob"]


def test_a_reader_that_was_released_keeps_its_rows():
    with options(timeout=600), transaction.atomic():
        Account.objects.select_for_update().get(name="ada")
        elsewhere(lambda: create("bob"))
        assert len(keeper().rows) == 1


def test_a_reader_that_was_released_writes_after_a_replay():
    with options(timeout=600), transaction.atomic():
        ada = Account.objects.get(name="ada")
        elsewhere(lambda: create("bob"))
        ada.save()
        assert has_lock()
    assert names() == ["ada", "bob"]


@pytest.mark.parametrize("mode", ["IMMEDIATE", None, "DEFERRED"])
def test_an_idle_holder_yields_to_a_waiter_and_goes_on(mode):
    with options(transaction_mode=mode), transaction.atomic():
        bob = create("bob")
        age_hold(60)
        carl = elsewhere(lambda: create("carl"))
        assert names() == ["ada", "bob", "carl"]
    assert keys().items() >= {"bob": bob.pk, "carl": carl.pk}.items()


def test_innermost_transaction_mode_for_the_database_applies():
    @transaction_mode("IMMEDIATE")
    def decorated() -> None:
        with transaction_mode("DEFERRED", using="other"):
            assert locked_after() == LOCKED_AFTER["IMMEDIATE"]
        with transaction_mode("DEFERRED", using="default"):
            assert locked_after() == LOCKED_AFTER["DEFERRED"]

    decorated()
    decorated()
    assert locked_after() == LOCKED_AFTER[None]


def test_a_chosen_mode_has_no_limit_and_its_own_timeout():
    def limits() -> tuple[float, float]:
        create(str(Account.objects.count()))
        hold = connection.replication.transaction.lock.hold
        return hold.limits.idle_s, hold.limits.total_s

    with transaction_mode("DEFERRED", timeout=90):
        assert transaction.atomic(limits)() == (90, math.inf)
        assert atomic_retry(exclusive_after=0)(limits)() == (90, math.inf)


@pytest.mark.parametrize(
    ("mode", "timeout"), [("LAZY", 1), (None, 1), ("DEFERRED", -1), ("DEFERRED", math.nan)]
)
def test_invalid_mode_or_timeout_is_rejected(mode, timeout):
    with pytest.raises(ValueError, match=", not "):
        transaction_mode(mode, timeout=timeout)


@pytest.mark.parametrize(("after", "immediate"), [(0, 4), (2, 2), (None, 0)])
def test_atomic_retry_becomes_immediate_after_some_conflicts(after, immediate):
    began_locked = []

    @atomic_retry(exclusive_after=after)
    def block() -> None:
        began_locked.append(has_lock())
        if len(began_locked) < 4:
            raise TransactionConflict("Another came first.")

    block()
    assert began_locked == [False] * (4 - immediate) + [True] * immediate


def test_conflict_in_an_on_commit_hook_is_not_retried():
    def hook() -> None:
        raise TransactionConflict("The hook's own.")

    @atomic_retry
    def block() -> None:
        Account.objects.update(balance=F("balance") + 1)
        transaction.on_commit(hook)

    with pytest.raises(TransactionConflict, match="hook's own"):
        block()
    assert balance() == 2


def test_a_project_may_begin_its_blocks_itself(monkeypatch):
    def begin(wrapper: Any) -> None:
        wrapper.cursor().execute("BEGIN IMMEDIATE")

    monkeypatch.setattr(type(connections["default"]), "_start_transaction_under_autocommit", begin)
    assert locked_after() == LOCKED_AFTER["IMMEDIATE"]
    assert balance() == 2


def test_a_hook_cannot_begin_a_transaction_in_sql():
    with pytest.raises(NotReplicable, match="BEGIN"), transaction.atomic():
        transaction.on_commit(lambda: raw("BEGIN IMMEDIATE"))


@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS", "POST", "DELETE"])
@pytest.mark.parametrize("mode", [None, "IMMEDIATE"])
def test_atomic_requests_with_safe_methods_read_without_the_lock(rf, monkeypatch, method, mode):
    def view(request: Any) -> bool:
        transaction.on_commit(lambda: later.append(locked_after()))
        names()
        was_locked = has_lock()
        create("bob")
        return was_locked

    later: list[list[bool]] = []
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    with options(transaction_mode=mode):
        was_locked = BaseHandler().make_view_atomic(view)(rf.generic(method, "/"))
    assert was_locked == (mode == "IMMEDIATE" or method in {"POST", "DELETE"})
    assert later == [LOCKED_AFTER[mode]]
    assert names() == ["ada", "bob"]


@pytest.mark.django_db
@pytest.mark.parametrize("mode", ["IMMEDIATE", "DEFERRED"])
def test_the_transaction_of_a_test_case_takes_no_lock(mode):
    with transaction_mode(mode), transaction.atomic():
        Account.objects.select_for_update().get().save()
        create("bob")
        assert keeper().holder is None
    assert names() == ["ada", "bob"]


# Lock contention --------------------------------------------------------------------------------


@pytest.mark.usefixtures("long_timeouts")
@pytest.mark.parametrize("mode", ["IMMEDIATE", None])
def test_ordinary_blocks_neither_fail_nor_leave_wrong_rows(ada, mode):
    def work(_: int) -> None:
        for hour in range(4):
            with transaction.atomic():
                if not Booking.objects.filter(amount=hour).exists():
                    Booking.objects.create(account=ada, amount=hour)
                last = Account.objects.aggregate(n=Max("balance"))["n"]
                Account.objects.create(name=str(last), balance=last + 1)

    with options(transaction_mode=mode, timeout=60):
        together(work, 4)
    assert Booking.objects.count() == 4
    assert [account.balance for account in Account.objects.order_by("pk")] == list(range(1, 18))


@pytest.mark.usefixtures("long_timeouts")
def test_a_statement_outside_of_transactions_waits_for_the_holder(ada):
    for write in (ada.save, lambda: raw("UPDATE backend_account SET balance = abs(1)")):
        transaction.set_autocommit(False)
        balance()
        with beside(write):
            try:
                until_wanted()
                Account.objects.update(balance=balance() + 5)
            finally:
                transaction.set_autocommit(True)
        assert balance() == 1


@pytest.mark.parametrize("mode", ["IMMEDIATE", None])
def test_a_reader_that_yields_keeps_its_snapshot(mode):
    with options(transaction_mode=mode), transaction.atomic():
        assert balance() == 1
        for other in (2, 3):
            change_elsewhere(balance=other)
            with transaction.atomic():
                assert balance() == 1
            assert not has_lock()
    assert balance() == 3


@pytest.mark.parametrize(
    ("mode", "advice"),
    [
        ("IMMEDIATE", "yielded the write lock despite"),
        (None, 'make other transactions wait instead.*"IMMEDIATE"'),
    ],
)
def test_a_conflict_names_the_mode_that_would_have_waited(mode, advice):
    with options(transaction_mode=mode), pytest.raises(TransactionConflict, match=advice):
        with transaction.atomic():
            change_elsewhere(balance=balance() + 1)
            create("bob")


def test_a_holder_may_read_more_than_can_be_replayed_before_it_writes(monkeypatch):
    monkeypatch.setattr(history, "STEPS_MAX", 3)
    with transaction.atomic(), transaction.atomic():
        for _ in range(5):
            names()
        create("bob")
    assert names() == ["ada", "bob"]


def test_transaction_is_replayed_after_a_column_change():
    add = "ALTER TABLE backend_account ADD COLUMN late DEFAULT 5"
    try:
        with transaction.atomic():
            assert balance() == 1
            bob = create("bob")
            meanwhile(lambda: raw(add))
            Booking.objects.create(account=bob)
            assert raw("UPDATE backend_account SET late = 6 WHERE name = 'bob' RETURNING id") == [
                (bob.pk,)
            ]
        assert raw("SELECT late FROM backend_account ORDER BY id") == [(5,), (6,)]
        with pytest.raises(TransactionConflict, match="no such column"), transaction.atomic():
            raw("UPDATE backend_account SET late = 7")
            meanwhile(lambda: raw("ALTER TABLE backend_account DROP COLUMN late"))
    finally:
        if raw("SELECT 1 FROM pragma_table_info('backend_account') WHERE name = 'late'"):
            raw("ALTER TABLE backend_account DROP COLUMN late")


def test_an_entry_that_a_migration_overtakes_is_replayed():
    with (
        overtaken(lambda: raw("CREATE INDEX late ON backend_account (balance)")),
        transaction.atomic(),
    ):
        Account.objects.update(balance=balance() + 1)
    raw("DROP INDEX late")
    assert balance() == 2


def test_update_or_create_works_on_any_queryset():
    for rows in (Account.objects.annotate(Count("booking")), Account.objects.distinct()):
        assert not rows.update_or_create(name="ada", defaults={"balance": balance() + 1})[1]
        assert rows.update_or_create(name=str(balance()))[1]
    assert names() == ["2", "3", "ada"]


# Keys -------------------------------------------------------------------------------------------


def by_create() -> dict[str, int]:
    return {name: create(name).pk for name in ("bob", "carl")}


def by_bulk_create() -> dict[str, int]:
    made = Account.objects.bulk_create([Account(name=f"n{n}") for n in range(5)], batch_size=2)
    return {account.name: account.pk for account in made}


def by_upsert() -> dict[str, int]:
    create("bob")
    rows = [Account(name=name, balance=7) for name in ("carl", "ada", "bob", "dora")]
    Account.objects.bulk_create(
        rows, update_conflicts=True, unique_fields=["name"], update_fields=["balance"]
    )
    return {account.name: account.pk for account in rows}


def after_a_rollback() -> dict[str, int]:
    with transaction.atomic():
        by_bulk_create()
        transaction.set_rollback(True)
    return by_create()


def by_sql() -> dict[str, int]:
    with connection.cursor() as cursor:
        cursor.execute(INSERT, ["bob"])
        return {"bob": cursor.lastrowid, "carl": raw(f"{INSERT} RETURNING id", ["carl"])[0][0]}


BY_DJANGO = [by_create, by_bulk_create, by_upsert, after_a_rollback]


@pytest.mark.parametrize("insert", BY_DJANGO)
def test_returned_keys_survive_a_yield(insert):
    with transaction.atomic():
        told = insert()
        for n in range(2):
            told[f"other{n}"] = meanwhile(lambda n=n: create(f"other{n}").pk)
            elsewhere(lambda n=n: raw(INSERT, [f"raw{n}"]))
            told[f"mine{n}"] = create(f"mine{n}").pk
    assert told.items() <= keys().items()
    assert create("last").pk > max(told.values())


@pytest.mark.parametrize("insert", [*BY_DJANGO, by_sql])
def test_returned_keys_survive_yields_to_writers_of_other_rows(insert):
    with transaction.atomic():
        told = insert()
        for n in range(3):
            meanwhile(lambda n=n: Tag.objects.create(slug=str(n)))
            told[f"mine{n}"] = raw(f"{INSERT} RETURNING id", [f"mine{n}"])[0][0]
    assert told.items() <= keys().items()


def test_keys_returned_by_raw_sql_conflict_instead_of_changing():
    with pytest.raises(TransactionConflict), transaction.atomic():
        told = by_sql()
        other = meanwhile(lambda: create("other"))
    assert other.pk > max(told.values())
    assert names() == ["ada", "other"]


def test_two_blocks_that_yield_to_each_other_keep_their_keys():
    told = {}

    def insert(name: str) -> None:
        told[name] = create(name).pk
        give_way()

    with kept_open(lambda: insert("b1"), lambda _: insert("b2")), transaction.atomic():
        insert("a1")
        insert("a2")
    assert told.items() <= keys().items()


@pytest.mark.parametrize("insert", [*BY_DJANGO, by_sql])
def test_unnoticed_lock_loss_conflicts_only_if_a_key_is_taken(insert):
    for other in (lambda: create("other"), lambda: create("gone").delete()):
        with pytest.raises(TransactionConflict), transaction.atomic():
            insert()
            lose_lock()
            elsewhere(other)
    assert names() == ["ada", "other"]
    with overtaken(lambda: Tag.objects.create(slug="x")), transaction.atomic():
        told = insert()
    assert told.items() <= keys().items()


def test_returned_keys_survive_a_yield_without_autoincrement():
    with isolate_apps("tests.support.backend"):

        class Legacy(models.Model):
            class Meta:
                app_label = "backend"
                managed = False

    raw("CREATE TABLE backend_legacy (id integer PRIMARY KEY)")
    try:
        Legacy.objects.create()
        with transaction.atomic():
            told = [Legacy.objects.create().pk]
            meanwhile(lambda: create("bob"))
            told.append(Legacy.objects.create().pk)
        assert told == [2, 3]
    finally:
        raw("DROP TABLE backend_legacy")


# Limits -----------------------------------------------------------------------------------------


def limited() -> Any:
    limits = HoldLimits(idle_s=60, total_s=0.3, writer_total_s=0.3, reader_idle_s=60)
    return mock.patch.object(
        connection.replication.transaction.lock, "_limits_for", return_value=limits
    )


def test_a_busy_holder_yields_at_its_limit_and_goes_on():
    with limited(), transaction.atomic():
        bob = create("bob")
        with beside(lambda: Tag.objects.create(slug="x")) as other:
            wait_until(
                lambda: Account.objects.filter(pk=bob.pk).exists() and other.done(),
                "the other write",
            )
    assert keys()["bob"] == bob.pk


def test_a_statement_that_needs_longer_than_the_limit_fails_while_others_wait():
    def write() -> None:
        while not is_over:
            Tag.objects.update_or_create(slug="x")

    is_over = False
    with beside(write), limited():
        try:
            with (
                pytest.raises(TransactionConflict, match=r"more than 0\.3 s while"),
                transaction.atomic(),
            ):
                create("bob")
                raw(ENDLESS)
        finally:
            is_over = True
    assert names() == ["ada"]


@pytest.mark.usefixtures("long_timeouts")
def test_lock_timeout_error_names_the_holder(monkeypatch):
    monkeypatch.setattr(leader, "HOLD_BACK_TIMEOUT_S", 0.05)
    who = r"Nothing was written: The database is locked: process \d+ .* on test has held the write lock for"
    monkeypatch.setattr(write_lock, "ACQUIRE_TIMEOUT_S", 0)
    with options(timeout=600), kept_open(names), options(timeout=0.1):
        for mode in ("IMMEDIATE", "DEFERRED"):
            with (
                transaction_mode(mode),
                pytest.raises(ClusterUnavailable, match=who),
                transaction.atomic(),
            ):
                create("bob")
        with pytest.raises(ClusterUnavailable, match=who):
            create("bob")
        with transaction.atomic():
            assert names() == ["ada"]
    with transaction.atomic():
        create("carl")
    assert names() == ["ada", "carl"]


def test_a_query_and_a_write_wait_for_the_lock_only_once(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)

    def wait_a_second(take, *, timeout_s):
        clock.now += 1
        return LockState(waiting=True, reason="Another has it.")

    monkeypatch.setattr(write_lock, "time", clock)
    with mock.patch.object(connection.replication.client, "lock", wait_a_second):
        for number in (1, 2):
            with (
                pytest.raises(ClusterUnavailable, match="Another has it"),
                transaction.atomic(),
            ):
                create(f"after {names()}")
            assert clock.now == number * (write_lock.ACQUIRE_TIMEOUT_S + 1)


def without_node() -> Any:
    return mock.patch.object(
        connection.replication.client, "lock", side_effect=ClusterUnavailable("No node.")
    )


@pytest.mark.parametrize("mode", ["IMMEDIATE", None])
def test_without_a_node_a_transaction_begins_deferred(mode):
    with options(transaction_mode=mode), ExitStack() as block:
        with without_node():
            block.enter_context(transaction.atomic())
            assert names() == ["ada"]
            assert not has_lock()
        create("bob")
    assert names() == ["ada", "bob"]


SWALLOWED: dict[str, Callable[[], Any]] = {
    "create": lambda: create("carl"),
    "an inner block": transaction.atomic(lambda: create("carl")),
    "raw SQL": lambda: raw(INSERT, ["carl"]),
    "a query": names,
    "delete": lambda: Account.objects.all().delete(),
    "update_or_create": lambda: Account.objects.update_or_create(name="carl"),
}


@pytest.mark.parametrize("name", SWALLOWED)
def test_a_swallowed_failure_cannot_make_a_block_return_unsaved(name):
    with pytest.raises(ClusterUnavailable), transaction.atomic():
        create("bob")
        give_way()
        with without_node(), suppress(Exception):
            SWALLOWED[name]()
    assert names() == ["ada"]


def test_a_conflict_leaves_no_atomic_block_open_with_autocommit_off():
    Account.objects.create(name="eve")
    transaction.set_autocommit(False)
    try:
        Account.objects.filter(pk=Account.objects.get(name="eve").pk).update(balance=1)
        connection.replication.transaction.yield_lock()
        elsewhere(lambda: Account.objects.filter(name="eve").update(balance=2))
        for _ in range(2):
            with pytest.raises(TransactionConflict), transaction.atomic():
                Account.objects.count()
            assert not connection.in_atomic_block
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
