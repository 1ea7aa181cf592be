"""Scripts that application processes run for `test_slow_disk.py`."""

from __future__ import annotations

import time
from pathlib import Path

from raftdjango.transaction import atomic_retry
from tests.support.project.models import Item
from tests.system.cluster.scripts import count_items, items  # noqa: F401


@atomic_retry
def count() -> None:
    """Add an item whose value is the number of existing items."""
    number = Item.objects.count()
    Item.objects.create(name=f"item {number}", value=number)


def count_until(stop_file: str, pause_s: float) -> int:
    done = 0
    while not Path(stop_file).exists():
        count()
        done += 1
        time.sleep(pause_s)
    return done
