"""Scripts that contend for the write lock: long transactions, counters and steady writers."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from django.db.models import F

from raftdjango.transaction import atomic_retry
from tests.support.project.models import Account, Item


def long_block(name: str, seconds: float, exclusive_after: int | None) -> None:
    """Run a transaction that reads, writes, sleeps and writes again, without retrying it."""

    @atomic_retry(attempts=1, exclusive_after=exclusive_after)
    def book() -> None:
        account = Account.objects.get(name=name)
        account.balance += 1
        account.save()
        time.sleep(seconds)
        Account.objects.filter(pk=account.pk).update(balance=F("balance") + 1)

    book()


def write_steadily_until(stop_file: str, prefix: str) -> dict[str, Any]:
    """Create and update items until `stop_file` exists. Return the count and the worst latency."""
    created = 0
    slowest = 0.0
    while not Path(stop_file).exists():
        created += 1
        began = time.monotonic()
        item = Item.objects.create(name=f"{prefix}-{created}")
        Item.objects.filter(pk=item.pk).update(value=F("value") + 1)
        slowest = max(slowest, time.monotonic() - began)
    return {"created": created, "slowest_s": slowest}


def create_account(name: str) -> int:
    return Account.objects.create(name=name).pk


def count_up(name: str, times: int) -> None:
    """Increment a shared row `times` times."""
    for _ in range(times):
        Item.objects.filter(name=name).update(value=F("value") + 1)
