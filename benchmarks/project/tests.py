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
    """Generate `times` test methods that call `check()`, each with its own setup."""

    def repeat(case: Case) -> Case:
        for n in range(times):
            setattr(case, f"test_{n}", lambda self: self.check())
        return case

    return repeat


class Writes:
    """A mix of inserts, updates, deletes and reads."""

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
    """Writes that are rolled back after each test, as in most test suites."""


@repeated(30)
class WritesCommitted(Writes, TransactionTestCase):
    """Writes that are committed. The tables are flushed after each test."""


class Update:
    """One statement that changes many rows."""

    def check(self: Any) -> None:
        self.assertEqual(Item.objects.update(count=F("count") + 1), ROWS)


@repeated(200)
class UpdateRolledBack(Update, TestCase):
    """Updates rows that are created once for the class."""

    @classmethod
    def setUpTestData(cls) -> None:
        Item.objects.bulk_create([new_item(1, n) for n in range(ROWS)])


@repeated(30)
class UpdateCommitted(Update, TransactionTestCase):
    """Updates rows that are created for each test."""

    def setUp(self) -> None:
        Item.objects.bulk_create([new_item(1, n) for n in range(ROWS)])
