"""The workload during an upgrade. This file must also run on every supported release."""

from __future__ import annotations

import time
from pathlib import Path

from django.db import transaction
from django.db.models import F

from raftdjango.consistency import linearizable
from raftdjango.transaction import atomic_retry
from tests.support.project.models import Account, Item, Note

PAUSE_STEPS = 40
PAUSE_STEP_S = 0.05


@atomic_retry(attempts=50)
def _add_note(name: str) -> int:
    """Update a shared row, and insert a row with an auto-increment primary key.

    This transaction can conflict if a raftnode stops while the write lock is held. The manual
    recommends retrying such transactions.
    """
    account = Account.objects.select_for_update().get(name="shared")
    account.balance += 1
    account.save()
    return Note.objects.create(account=account, text=name).pk


def _pause(pause_file: Path) -> None:
    """Wait for a short time, or until `pause_file` is deleted."""
    for _ in range(PAUSE_STEPS):
        if not pause_file.exists():
            return
        time.sleep(PAUSE_STEP_S)


def work_until(stop_file: str, pause_file: str, name: str) -> list[int]:
    """Repeat each kind of write until `stop_file` exists. Return the key of each round's note."""
    mine = Account.objects.create(name=name)
    keys: list[int] = []
    while not Path(stop_file).exists():
        with transaction.atomic():  # A replay cannot fail, because no other process uses this row.
            account = Account.objects.get(pk=mine.pk)
            account.balance += 1
            account.save()
        Item.objects.create(name=f"{name} {len(keys)}")
        Item.objects.filter(name="shared").update(value=F("value") + 1)
        Item.objects.using("ledger").create(name=f"{name} {len(keys)}")
        keys.append(_add_note(name))
        with linearizable():
            assert Account.objects.get(name="shared").balance >= len(keys)
        _pause(Path(pause_file))
    return keys


def work_of(name: str) -> list[int]:
    """Return the keys of the notes that one process created."""
    return list(Note.objects.filter(text=name).order_by("pk").values_list("pk", flat=True))


def count_in_ledger(name: str) -> int:
    return Item.objects.using("ledger").filter(name__startswith=name).count()
