"""Typical tests of a project, each repeated many times. `python -m benchmarks.testing` runs them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, TypeVar

from django.db import transaction
from django.db.models import F
from django.test import TestCase, TransactionTestCase

from benchmarks.project.models import Item
from benchmarks.workloads import new_item

Case = TypeVar("Case", bound=type[TransactionTestCase])
ROWS = 500
_start_s = 0.0


def setUpModule() -> None:
    global _start_s
    _start_s = time.process_time()


def tearDownModule() -> None:
    print(f"CPU seconds: {_start_s} {time.process_time() - _start_s}")


def repeated(times: int) -> Callable[[Case], Case]:
    """Make so many tests of `check()`, each with its own set-up."""

    def repeat(case: Case) -> Case:
        for n in range(times):
            setattr(case, f"test_{n}", lambda self: self.check())
        return case

    return repeat


class Writes:
    """Some of each kind of write, and reads between them."""

    def check(self: Any) -> None:
        items = Item.objects.bulk_create([new_item(1, n) for n in range(5)])
        item = new_item(2, 0)
        item.save()
        item.name = "new"
        item.save()
        with transaction.atomic():
            Item.objects.filter(pk=item.pk).update(count=F("count") + 1)
            items[0].delete()
        item.refresh_from_db()
        self.assertEqual((item.name, item.count), ("new", 1))
        self.assertEqual(Item.objects.filter(owner=1).count(), 4)


@repeated(200)
class WritesRolledBack(Writes, TestCase):
    """What most tests are."""


@repeated(30)
class WritesCommitted(Writes, TransactionTestCase):
    """Its tables are emptied after each test."""


class Update:
    """One statement that changes many rows."""

    def check(self: Any) -> None:
        self.assertEqual(Item.objects.update(count=F("count") + 1), ROWS)


@repeated(200)
class UpdateRolledBack(Update, TestCase):
    """The rows are made once."""

    @classmethod
    def setUpTestData(cls) -> None:
        Item.objects.bulk_create([new_item(1, n) for n in range(ROWS)])


@repeated(30)
class UpdateCommitted(Update, TransactionTestCase):
    """The rows are made for each test."""

    def setUp(self) -> None:
        Item.objects.bulk_create([new_item(1, n) for n in range(ROWS)])
