"""Transactions that read, decide and write, with no constraint to protect them from a race.

`at_once` runs them. The account of a test case stands for a room, and its notes for bookings.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from django.db import connection, transaction
from django.db.models import F, Max

from tests.support.project.models import Account, Item, Note


def notes(case: str) -> list[str]:
    found = Note.objects.filter(account__name=case).order_by("pk")
    return list(found.values_list("text", flat=True))


def _book(room: Account, hour: int) -> bool:
    if free := not Note.objects.filter(account=room, text=hour).exists():
        Note.objects.create(account=room, text=hour)
    return free


@transaction.atomic
def book(case: str, hour: int) -> bool:
    return _book(Account.objects.get(name=case), hour)


@transaction.atomic
def book_locked_room(case: str, hour: int) -> bool:
    return _book(Account.objects.select_for_update().get(name=case), hour)


@transaction.atomic
def get_or_create_note(case: str, n: int) -> bool:
    return Note.objects.get_or_create(account=Account.objects.get(name=case), text=n)[1]


@transaction.atomic
def update_or_create_note(case: str, n: int) -> bool:
    return Note.objects.update_or_create(account=Account.objects.get(name=case), text=n)[1]


@transaction.atomic
def number_invoice(case: str, n: int) -> None:
    invoices = Item.objects.filter(name__startswith=f"{case}-")
    last = invoices.aggregate(last=Max("value", default=0))["last"]
    Item.objects.create(name=f"{case}-{os.getpid()}-{n}", value=last + 1)


@transaction.atomic
def take_slowly(case: str, _: int) -> None:
    account = Account.objects.get(name=case)
    time.sleep(0.3)
    account.balance -= 1
    account.save()


@transaction.atomic
def take_one_and_count(case: str, _: int) -> None:
    account = Account.objects.select_for_update().get(name=case)
    account.balance -= 1
    account.save()
    Item.objects.filter(name=f"{case}-hot").update(value=F("value") + 1)


@transaction.atomic
def create_and_index(case: str, n: int) -> int:
    key = Item.objects.create(name=f"{case}-{os.getpid()}-{n}").pk
    with connection.cursor() as cursor:
        cursor.execute(f"INSERT INTO {case} (rowid, text) VALUES (%s, %s)", [key, f"word {n}"])
    return key


def search(table: str, word: str) -> list[int]:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT rowid FROM {table} WHERE {table} MATCH %s ORDER BY 1", [word])
        return [key for (key,) in cursor.fetchall()]


def number_invoices_until(stop_file: str, case: str) -> int:
    """Create invoices until `stop_file` exists, and return the number created."""
    made = 0
    while not Path(stop_file).exists():
        number_invoice(case, made)
        made += 1
    return made
