"""Scripts that keep a transaction or a named lock open, so that a test controls the order."""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

from django.db import connection, transaction
from django.db.models import F

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.consistency import local
from raftdjango.locks import HeldLock, lock
from raftdjango.models import LockPlace
from raftdjango.transaction import transaction_mode
from tests.support.project.models import Account, Item

_open = ExitStack()
_held: dict[str, HeldLock] = {}


def enter(mode: str = "", timeout: float | None = None) -> None:
    """Begin a transaction in `mode`, or by default in the configured transaction mode."""
    if mode:
        _open.enter_context(transaction_mode(mode, timeout=timeout))
    _open.enter_context(transaction.atomic())


def enter_without_waiting() -> None:
    """Begin a transaction that does not wait for current data."""
    _open.enter_context(local())
    enter()


def leave() -> None:
    """Commit the transaction, or release the named lock."""
    _open.close()


def begin_by_statement() -> None:
    """Begin transactions with `BEGIN IMMEDIATE`, as projects did before `transaction_mode`."""
    connection._start_transaction_under_autocommit = lambda: connection.cursor().execute(
        "BEGIN IMMEDIATE"
    )


def set_balance(name: str, balance: int) -> None:
    Account.objects.filter(name=name).update(balance=balance)


def set_value(name: str, value: int) -> None:
    Item.objects.filter(name=name).update(value=value)


def save_until(stop_file: str, name: str) -> int:
    """Increment a balance with `save()` until `stop_file` exists, and return the balance."""
    account = Account.objects.get(name=name)
    while not Path(stop_file).exists():
        account.balance += 1
        account.save()
        time.sleep(0.002)
    return account.balance


def take_named_lock(name: str, lease_s: float) -> None:
    _held[name] = _open.enter_context(lock(name, lease=lease_s))


def confirm_named_lock(name: str) -> None:
    with transaction.atomic():
        _held[name].confirm()


def count_places(name: str) -> int:
    """Count the processes that hold a named lock or are waiting for it."""
    return LockPlace.objects.filter(lock=name).count()


def raise_balances(prefix: str) -> list[str]:
    """Update accounts by a condition, and return the kinds of operations that were committed."""
    proposer = replication_of(connection).proposer
    sent = []
    encode = proposer.encode

    def note(body: Any, *arguments: Any) -> bytes:
        sent[:] = [type(operation).__name__ for operation in body.operations]
        return encode(body, *arguments)

    with patch.object(proposer, "encode", note):
        accounts = Account.objects.filter(name__gte=prefix, name__lt=f"{prefix}~")
        assert accounts.update(balance=F("balance") + 1) == accounts.count()
    return sent
