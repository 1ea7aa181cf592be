"""A test may fork, and child processes can write to the test database just as threads can."""

from __future__ import annotations

import multiprocessing
import os
import signal
from typing import TYPE_CHECKING

import pytest
from django.db import IntegrityError, transaction

from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import keeper
from tests.support.backend.models import Account
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def in_children(*jobs: Callable[[], object], meanwhile: Callable[[], object] = bool) -> list[int]:
    """Run each job in a process of its own, and return the exit codes."""
    children = [multiprocessing.get_context("fork").Process(target=job) for job in jobs]
    for child in children:
        child.start()
    try:
        meanwhile()
    finally:
        for child in children:
            child.join()
    return [child.exitcode for child in children]


def test_parent_child_and_grandchild_write_in_turn() -> None:
    def child() -> None:
        assert Account.objects.get().name == "parent"
        Account.objects.create(name="child")
        Account.objects.using("other").create(name="elsewhere")
        assert in_children(lambda: Account.objects.create(name="grandchild")) == [0]
        with pytest.raises(IntegrityError):
            Account.objects.create(pk=first.pk, name="twin")

    first = Account.objects.create(name="parent")
    assert in_children(child) == [0]
    Account.objects.create(name="parent again")
    names = Account.objects.order_by("pk").values_list("name", flat=True)
    assert list(names) == ["parent", "child", "grandchild", "parent again"]
    assert Account.objects.using("other").get().name == "elsewhere"


def test_processes_queue_for_one_write_lock() -> None:
    def count() -> None:
        for _ in range(10):
            with transaction_mode("IMMEDIATE"), transaction.atomic():
                account = Account.objects.get()
                account.balance += 1
                account.save()

    Account.objects.create(name="ada", balance=0)
    assert in_children(count, count, meanwhile=count) == [0, 0]
    assert Account.objects.get().balance == 30


def test_a_killed_child_leaves_neither_rows_nor_locks() -> None:
    def child() -> None:
        with transaction_mode("IMMEDIATE"), transaction.atomic():
            Account.objects.create(name="child")
            os.kill(os.getpid(), signal.SIGKILL)

    assert in_children(child) == [-signal.SIGKILL]
    wait_until(lambda: keeper().holder is None, "the end of its lock")
    assert not Account.objects.exists()
