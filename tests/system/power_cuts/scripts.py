"""The scripts that the application processes of a `Site` run."""

from __future__ import annotations

import itertools
import secrets
import time
from pathlib import Path

from django.db import OperationalError, transaction
from django.db.models import F

from tests.support.project.models import Account, Item, Note
from tests.system.cluster.scripts import create_item, delete_item, items

__all__ = ["create_item", "delete_item", "items", "write_forever"]

WRITE_INTERVAL_S = 0.01
"""A pause between writes, which leaves CPU time for raftnodes that are starting."""


def write_forever(alias: str, receipts: str, pause_file: str) -> None:
    """Create items, and append the name of each acknowledged item to the file `receipts`."""
    with Path(receipts).open("a", buffering=1) as file:
        for write in itertools.cycle([_insert, _insert_and_count]):
            time.sleep(WRITE_INTERVAL_S)
            if Path(pause_file).exists():
                continue
            name = secrets.token_hex(8)
            try:
                write(alias, name)
            except OperationalError:
                continue  # Writes may fail while machines are down.
            file.write(f"{name}\n")


def _insert(alias: str, name: str) -> None:
    Item.objects.using(alias).create(name=name)


def _insert_and_count(alias: str, name: str) -> None:
    """Keep the account's balance equal to the sum of the items' values."""
    with transaction.atomic(alias):
        Item.objects.using(alias).create(name=name, value=1)
        account, _ = Account.objects.using(alias).get_or_create(name="total")
        Account.objects.using(alias).update(balance=F("balance") + 1)
        # The entry spans several disk blocks, so that a power cut can tear it.
        text = secrets.token_hex(3000)
        Note.objects.using(alias).update_or_create(account=account, defaults={"text": text})
