"""The load during an upgrade. Earlier releases run this file too, so it uses only what they have."""

from __future__ import annotations

from pathlib import Path

from django.db import transaction
from django.db.models import F

from raftdjango.transaction import atomic_retry
from tests.cluster.project.models import Account, Item, Note


@atomic_retry(attempts=50)
def _add_to_shared_account() -> None:
    account = Account.objects.select_for_update().get(name="shared")
    account.balance += 1
    account.save()


def work_until(stop_file: str, name: str) -> list[int]:
    """Write in all ways until a file appears, and return the keys of the notes, one for each round.

    Blocks without a retry share no row with other workers, so they fail on no former release.
    """
    mine = Account.objects.create(name=name)
    keys: list[int] = []
    while not Path(stop_file).exists():
        with transaction.atomic():
            account = Account.objects.get(pk=mine.pk)
            note = Note.objects.create(account=account, text=name)
            account.balance += 1
            account.save()
            item = Item.objects.create(name=f"{name} block {len(keys)}", value=note.pk)
            assert Item.objects.get(pk=item.pk).value == note.pk
        Item.objects.create(name=f"{name} single {len(keys)}")
        Item.objects.filter(name="shared").update(value=F("value") + 1)
        _add_to_shared_account()
        keys.append(note.pk)
    return keys


def work_of(name: str) -> list[int]:
    """Return the keys of a worker's notes."""
    return list(Note.objects.filter(text=name).order_by("pk").values_list("pk", flat=True))
