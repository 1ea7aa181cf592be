"""Named locks have one holder at a time, in queue order, and expire if they are not renewed."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest
from django.db import transaction
from django.db.models import F
from django.test import TestCase, TransactionTestCase

from raftdjango import locks
from raftdjango.exceptions import (
    ClusterUnavailable,
    LockLost,
    LockNotAcquired,
    TransactionConflict,
    lock_contention,
)
from raftdjango.locks import HeldLock, leader_only, lock
from raftdjango.models import LockPlace, NamedLock
from raftdjango.testing.cluster import InProcessClient
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import overtaken, until_wanted
from tests.support.backend.helpers import elsewhere, together
from tests.support.backend.models import Account
from tests.support.waiting import TIMEOUT_S, wait_until


def join_queue(name: str = "report", lease_s: float = 15.0) -> HeldLock:
    """Join the lock's queue with a slot that no thread renews."""
    held = HeldLock(name, using="default", lease_s=lease_s)
    held.join()
    return held


def wait_behind(count: int, *, turn_s: float, polls: int) -> list[float]:
    """Wait for the lock on a virtual clock, and return the pauses between at most `polls` polls."""
    ahead = [join_queue(lease_s=900) for _ in range(count)]
    pauses_s: list[float] = []

    def sleep(seconds: float) -> None:
        pauses_s.append(seconds)
        if len(pauses_s) == polls:
            raise InterruptedError
        while ahead and count - len(ahead) + 1 <= sum(pauses_s) / turn_s:
            ahead.pop(0).leave()

    clock = mock.Mock(monotonic=lambda: sum(pauses_s), sleep=sleep)
    with mock.patch.object(locks, "time", clock), suppress(InterruptedError), lock("report"):
        pass
    return pauses_s


class TestQueue(TransactionTestCase):
    def test_a_waiter_far_from_the_front_polls_rarely(self) -> None:
        pauses_s = wait_behind(25, turn_s=1.5, polls=6)
        assert pauses_s[3:5] == [25 * locks.HANDOVER_S] * 2

    def test_a_waiter_behind_a_long_holder_polls_at_the_usual_interval(self) -> None:
        assert wait_behind(1, turn_s=60, polls=15)[-1] == locks.POLL_INTERVAL_S

    def test_a_waiter_keeps_up_with_a_queue_that_moves_quickly(self) -> None:
        for count in (1, 3):
            pauses_s = wait_behind(count, turn_s=0.01, polls=15)
            assert not LockPlace.objects.exists()
            assert sum(pauses_s) <= (count + 0.5) * 0.01

    def test_an_outdated_estimate_of_the_time_does_not_expire_a_lease(self) -> None:
        holder = join_queue(lease_s=900)
        waiter = join_queue(lease_s=900)
        slot = LockPlace.objects.get(token=holder.token)
        estimates_ms = [slot.renewed_ms + 3_600_000, slot.renewed_ms]
        with mock.patch.object(waiter, "_now_ms", side_effect=estimates_ms):
            assert not waiter._remove_if_expired(slot)
        holder.renew()

    def test_lock_is_exclusive_and_fencing_tokens_increase(self) -> None:
        inside: list[int] = []
        tokens: list[int] = []

        def work(number: int) -> None:
            for _ in range(3):
                with lock("report") as held:
                    inside.append(number)
                    assert len(inside) == 1
                    tokens.append(held.token)
                    time.sleep(0.002)
                    inside.remove(number)

        together(work, 4)
        assert tokens == sorted(set(tokens))
        assert len(tokens) == 12
        assert not LockPlace.objects.exists()

    def test_locks_with_different_names_are_independent(self) -> None:
        with lock("report"), lock("mail", timeout=0):
            pass

    def test_a_zero_timeout_fails_without_writing(self) -> None:
        with lock("report"):
            before = NamedLock.objects.get().last_token
            with pytest.raises(LockNotAcquired, match="'report'"), lock("report", timeout=0):
                pytest.fail("two have the lock")
            assert NamedLock.objects.get().last_token == before, "nothing was written"
        with lock("report", timeout=0):
            pass

    def test_a_process_that_gives_up_leaves_the_queue(self) -> None:
        with lock("report"):
            with pytest.raises(LockNotAcquired), lock("report", timeout=0.1):
                pytest.fail("two have the lock")
            assert LockPlace.objects.count() == 1

    def test_slot_that_is_not_renewed_is_removed(self) -> None:
        began = time.monotonic()
        dead = join_queue(lease_s=0.2)
        with lock("report", timeout=TIMEOUT_S) as held:
            assert time.monotonic() - began >= 0.2
            assert held.token > dead.token
            with pytest.raises(LockLost):
                dead.renew()
            assert dead.lost

    def test_waiter_whose_slot_was_removed_does_not_get_the_lock(self) -> None:
        join_queue()
        waiter = join_queue()
        LockPlace.objects.filter(token=waiter.token).delete()
        with pytest.raises(LockLost):
            waiter.is_first()

    def test_renewals_continue_after_an_outage_until_the_lock_is_lost(self) -> None:
        renew = mock.Mock(side_effect=[ClusterUnavailable("away"), None, LockLost("lost")])
        with mock.patch.object(HeldLock, "renew", renew), lock("report", lease=0.03):
            wait_until(lambda: renew.call_count == 3, "three renewals")

    def test_slot_from_another_clusters_backup_is_removed(self) -> None:
        join_queue(lease_s=0.1)
        LockPlace.objects.update(renewed_ms=F("renewed_ms") + 10**9)
        with lock("report", timeout=0):
            assert LockPlace.objects.count() == 1

    def test_renewed_slot_keeps_the_lock(self) -> None:
        # The test controls the cluster time, so that a late renewal cannot make the lease expire.
        clock = mock.Mock(return_value=HeldLock("", using="default", lease_s=0)._now_ms())
        with mock.patch.object(HeldLock, "_now_ms", clock), lock("report", lease=0.3):
            clock.return_value += 600
            wait_until(LockPlace.objects.filter(renewed_ms=clock()).exists, "a renewal")
            with pytest.raises(LockNotAcquired), lock("report", timeout=0.1):
                pytest.fail("the lease ended under its holder")

    def test_a_renewal_beats_a_process_that_saw_the_old_lease(self) -> None:
        first = join_queue()
        LockPlace.objects.update(renewed_ms=F("renewed_ms") + 10**9)
        second = join_queue()
        seen = second._slots().order_by("token").first()
        first.renew()
        assert not second._remove_if_expired(seen)
        assert not second.is_first()
        assert first.is_first()

    def test_a_waiter_that_arrives_after_a_pause_lets_the_holder_renew(self) -> None:
        holder = join_queue(lease_s=900)
        LockPlace.objects.update(renewed_ms=F("renewed_ms") + 10**9)
        clock = mock.Mock(monotonic=time.monotonic, sleep=lambda seconds: holder.renew())
        with mock.patch.object(locks, "time", clock), pytest.raises(LockNotAcquired):
            lock("report", timeout=0).__enter__()
        holder.renew()

    def test_a_pause_of_any_length_uses_up_only_part_of_the_grace_period(self) -> None:
        clock = mock.Mock(return_value=0.0)
        self.enterContext(mock.patch.object(locks, "time", mock.Mock(monotonic=clock)))
        for pause_s, probes in [(60, locks.GRACE_PROBES_MIN), (locks.GRACE_S_MAX / 10, 10)]:
            join_queue()
            LockPlace.objects.update(renewed_ms=F("renewed_ms") + 10**9)
            waiter = join_queue()
            grace = locks._GracePeriods(waiter)
            for _ in range(probes):
                assert not waiter.is_first(grace)
                clock.return_value += pause_s
            assert waiter.is_first(grace)
            waiter.leave()

    def test_a_waiter_outlasts_a_long_transaction_until_its_own_timeout(self) -> None:
        probe = self.enterContext(mock.patch.object(locks._GracePeriods, "advance"))
        probe.side_effect = [lock_contention("locked"), None]
        with lock("report"):
            pass
        for timeout, error in [(0, lock_contention("locked")), (None, ClusterUnavailable("away"))]:
            probe.side_effect = [error, None]
            with pytest.raises(ClusterUnavailable), lock("report", timeout=timeout):
                pass

    def test_the_decorator_takes_the_lock_for_each_call(self) -> None:
        held: list[int] = []

        @lock("report")
        def report() -> str:
            held.append(LockPlace.objects.count())
            return "done"

        assert [report(), report()] == ["done", "done"]
        assert held == [1, 1]

    def test_decorating_a_coroutine_function_is_rejected(self) -> None:
        async def report() -> None: ...

        with pytest.raises(TypeError, match="after the lock is released"):
            lock("report")(report)

    def test_fencing_tokens_increase_across_a_restore(self) -> None:
        with lock("report") as before:
            pass
        time.sleep(0.01)
        NamedLock.objects.all().delete()
        with lock("report") as after:
            assert after.token > before.token

    def test_a_lock_cannot_be_taken_inside_a_block(self) -> None:
        with transaction.atomic():
            with pytest.raises(
                transaction.TransactionManagementError, match="Acquire the lock first"
            ):
                with lock("report"):
                    pass

    def test_lock_requires_a_replicated_database(self) -> None:
        with (
            pytest.raises(ValueError, match="'plain' is not replicated"),
            lock("report", using="plain"),
        ):
            pass


class TestUnusedNames(TransactionTestCase):
    def setUp(self) -> None:
        self.enterContext(
            mock.patch.multiple(locks, BATCH_NAMES=2, REQUESTS_PER_SEARCH=1, UNUSED_AFTER_MS=0)
        )

    def use(self, name: str) -> int:
        """Acquire and release a lock. Return its token once a later entry has been applied."""
        held = join_queue(name)
        joined_ms = held._now_ms()
        wait_until(lambda: held._now_ms() > joined_ms + 2, "the cluster time to advance")
        held.leave()
        return held.token

    def use_other_names(self) -> None:
        for number in range(6):
            self.use(f"order-{number}")
        assert NamedLock.objects.filter(name__startswith="order-").count() <= 2

    def test_token_increases_after_its_name_was_deleted(self) -> None:
        token = self.use("report")
        self.use_other_names()
        assert not NamedLock.objects.filter(name="report").exists()
        assert self.use("report") > token

    def test_token_that_is_ahead_of_the_cluster_time_is_kept(self) -> None:
        """Release 0.6 ignores the reserved rows, so it would issue a lower token."""
        NamedLock.objects.create(name="report", last_token=10**12)
        self.use_other_names()
        assert NamedLock.objects.get(name="report").last_token == 10**12

    def test_tokens_increase_in_a_cluster_with_an_earlier_time(self) -> None:
        self.use_other_names()
        NamedLock.objects.update(last_token=F("last_token") + 10**12)
        floor = NamedLock.objects.get(name=locks.FLOOR).last_token
        NamedLock.objects.filter(name__startswith="order-").delete()
        token = self.use("order-0")
        assert token > floor
        self.use_other_names()
        assert self.use("order-0") > token

    def test_holders_and_waiters_keep_their_slots(self) -> None:
        slots = [join_queue(), join_queue(), join_queue("stalled", lease_s=0)]
        self.use_other_names()
        for slot in slots:
            slot.renew()

    def test_slot_of_a_dead_process_is_deleted_eventually(self) -> None:
        join_queue("dead", lease_s=0)
        join_queue("live", lease_s=3600)
        with mock.patch.object(locks, "ABANDONED_AFTER_MS", 0):
            self.use_other_names()
        assert LockPlace.objects.get().lock_id == "live"

    def test_name_that_is_locked_after_the_search_is_kept(self) -> None:
        self.use("report")
        self.use("mail")
        names = locks._LockNames("default")
        names.find_unused()
        with mock.patch.object(locks, "BATCH_NAMES", 100):
            held = join_queue("report")
        with transaction.atomic():
            names.delete_unused()
        held.renew()
        assert not NamedLock.objects.filter(name="mail").exists()


class TestConfirm(TransactionTestCase):
    def test_a_block_that_lost_the_lock_writes_nothing(self) -> None:
        old = join_queue(lease_s=0.0)
        time.sleep(0.01)
        with lock("report"):
            with pytest.raises(LockLost), transaction.atomic():
                Account.objects.create(name="late")
                old.confirm()
        assert not Account.objects.exists()

    def test_commit_fails_if_the_lock_is_lost_after_confirm(self) -> None:
        """The applier rejects the commit, although the transaction saw the lock as held."""
        old = join_queue()
        with (
            overtaken(LockPlace.objects.all().delete),
            pytest.raises(TransactionConflict),
            transaction.atomic(),
        ):
            Account.objects.create(name="late")
            old.confirm()
        assert not Account.objects.exists()

    def test_a_renewal_waits_for_the_block(self) -> None:
        held = join_queue()
        renewing = threading.Thread(target=lambda: elsewhere(held.renew))
        with transaction_mode("IMMEDIATE", timeout=TIMEOUT_S), transaction.atomic():
            Account.objects.create(name="in time")
            held.confirm()
            renewing.start()
            until_wanted()
        renewing.join(TIMEOUT_S)
        assert Account.objects.exists()
        assert not held.lost

    def test_confirm_requires_an_atomic_block(self) -> None:
        with pytest.raises(transaction.TransactionManagementError, match="atomic"):
            join_queue().confirm()


class TestInATest(TestCase):
    """Locks work under Django's `TestCase`, during whose transaction no other thread can write."""

    def test_a_lock_works_inside_a_test_case(self) -> None:
        with lock("report"):
            Account.objects.create(name="ada")
        assert not LockPlace.objects.exists()


class TestLeaderOnly(TransactionTestCase):
    def test_leader_only_runs_on_the_leader_and_returns_none_elsewhere(self) -> None:
        @leader_only
        def job(number: int) -> int:
            return number

        assert job(3) == 3
        patch = pytest.MonkeyPatch()
        self.addCleanup(patch.undo)
        status = {"node": "n2", "leader": "n1", "term": 1}
        patch.setattr(InProcessClient, "status", lambda *_, **__: status)
        assert job(3) is None

    def test_leader_only_does_not_run_if_the_term_changes_during_its_check(self) -> None:
        said: Any = iter([{"node": "n2", "leader": "n2", "term": term} for term in (1, 3)])
        patch = pytest.MonkeyPatch()
        self.addCleanup(patch.undo)
        patch.setattr(InProcessClient, "status", lambda *_, **__: next(said))
        assert leader_only(lambda: "ran")() is None
