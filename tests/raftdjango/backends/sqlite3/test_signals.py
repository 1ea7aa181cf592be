"""A transaction commits once or not at all, wherever a signal handler interrupts it."""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from itertools import count

import pytest
from django.db import Error, connection, connections, transaction
from django.db.models import F
from django.test import TransactionTestCase

from tests.support.backend.block_support import give_way, keeper
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account

pytestmark = pytest.mark.extended


class Interrupted(Exception):
    pass


def fail() -> None:
    raise Interrupted


def interrupt(files: tuple[str, ...], calls: int, handler=fail) -> list[str]:
    """Call `handler` after `calls` function calls and returns in these files. The returned list
    receives the interrupted function's name.
    """
    met: list[str] = []
    numbers = count()

    def watch(frame, event, _):
        if event not in {"call", "return"}:
            return
        path = frame.f_code.co_filename
        if path.endswith(files) and "raftdjango" in path and next(numbers) == calls:
            sys.setprofile(None)
            met.append(frame.f_code.co_name)
            handler()

    sys.setprofile(watch)
    return met


class TestSignals(TransactionTestCase):
    FILES = (
        "transaction.py",
        "transaction_state.py",
        "keys.py",
        "replication.py",
        "write_lock.py",
        "lock_hold.py",
        "django_state.py",
    )

    def setUp(self) -> None:
        self.key = Account.objects.create(name="ada").pk

    def add(self) -> None:
        Account.objects.filter(pk=self.key).update(balance=F("balance") + 1)

    def outcomes(self, work, files=FILES, handler=fail) -> set[int]:
        """Interrupt `work` at each point after `arm()`, and return the set of balance increases."""
        found = set()

        def attempt(calls: int) -> bool:
            connection.ensure_connection()
            armed = []
            try:
                with suppress(Interrupted, ValueError):
                    work(lambda: armed.append(interrupt(files, calls, handler)))
            finally:
                sys.setprofile(None)
            assert not connection.connection.in_transaction, armed
            assert keeper().holder is None, armed
            return bool(armed[0])

        before = Account.objects.get().balance
        for calls in count():
            was_interrupted = elsewhere(partial(attempt, calls))
            after = Account.objects.get().balance
            found.add(after - before)
            before = after
            if not was_interrupted:
                return found
        raise AssertionError

    def test_interrupted_commit_is_all_or_nothing(self) -> None:
        def work(arm) -> None:
            with transaction.atomic():
                self.add()
                arm()

        assert self.outcomes(work) == {0, 1}  # The balance grew by 0 or 1, never by 2.

    def test_repeating_an_interrupted_commit_writes_at_most_once(self) -> None:
        def work(arm) -> None:
            transaction.set_autocommit(False)
            self.add()
            arm()
            with suppress(Interrupted):
                transaction.commit()
            sys.setprofile(None)
            transaction.set_autocommit(True)

        assert self.outcomes(work) <= {0, 1}

    def test_a_handler_that_only_reads_loses_no_block(self) -> None:
        def work(arm) -> None:
            with transaction.atomic():
                self.add()
                give_way()
                arm()

        files = "transaction.py", "transaction_state.py"
        assert self.outcomes(work, files, Account.objects.count) == {1}

    def test_a_handler_that_only_reads_loses_no_autocommit_write(self) -> None:
        def work(arm) -> None:
            arm()
            raw("UPDATE backend_account SET balance = balance + 1 WHERE name = 'ada'")

        files = "transaction.py", "transaction_state.py"
        assert self.outcomes(work, files, Account.objects.count) == {1}

    def test_a_handler_that_closes_the_connection_never_fakes_a_commit(self) -> None:
        def work(arm) -> None:
            before = Account.objects.get().balance
            arm()
            with suppress(Error):
                raw("UPDATE backend_account SET balance = balance + 1 WHERE name = 'ada'")
                sys.setprofile(None)
                assert Account.objects.get().balance == before + 1
            sys.setprofile(None)
            connection.ensure_connection()

        files = "transaction.py", "transaction_state.py"
        assert self.outcomes(work, files, connections.close_all) == {0, 1}

    def test_interrupted_rollback_writes_nothing(self) -> None:
        def work(arm) -> None:
            with transaction.atomic():
                self.add()
                arm()
                raise ValueError

        assert self.outcomes(work) == {0}

    def test_interrupted_lock_acquisition_leaves_no_lock(self) -> None:
        def work(arm) -> None:
            arm()
            connection.replication.transaction.begin("IMMEDIATE")
            sys.setprofile(None)
            connection.replication.transaction.roll_back()

        assert self.outcomes(work, files=("write_lock.py",)) == {0}

    def test_transaction_left_open_by_an_interruption_is_never_committed(self) -> None:
        for write in (self.add, transaction.atomic(self.add)):
            before = Account.objects.get().balance
            transaction.set_autocommit(False)
            Account.objects.update(balance=100)
            connection.autocommit = True  # Django now believes that the transaction has ended.
            write()
            assert elsewhere(Account.objects.get).balance == before + 1
