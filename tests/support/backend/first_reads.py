"""Every way in which code can begin to read. Each function returns the balance of `ada`."""

from __future__ import annotations

from django.db import connection, transaction

from raftdjango.transaction import transaction_mode
from tests.support.backend.consistency_support import balance
from tests.support.backend.helpers import raw
from tests.support.backend.models import Account


def in_transaction(mode, first):
    def run():
        with transaction_mode(mode), transaction.atomic():
            return first()

    return run


def write_then_read():
    Account.objects.create(name="eva")
    return balance()


FIRST_STATEMENTS = {
    "query": balance,
    "savepoint": transaction.atomic()(balance),
    "pragma": lambda: (raw("PRAGMA user_version"), balance())[1],
    "write": write_then_read,
    "row lock": lambda: Account.objects.select_for_update().get().balance,
    "skip_locked": lambda: Account.objects.select_for_update(skip_locked=True).get().balance,
    "named lock": lambda: (connection.replication.transaction.acquire_write_lock(), balance())[1],
}
READS = {
    "query": balance,
    "raw SQL": lambda: raw("SELECT balance FROM backend_account")[0][0],
    "iterator": lambda: next(Account.objects.iterator()).balance,
    **{f"atomic, {name}": transaction.atomic()(first) for name, first in FIRST_STATEMENTS.items()},
    **{
        f"{mode}, {name}": in_transaction(mode, first)
        for mode in ("IMMEDIATE", "DEFERRED")
        for name, first in FIRST_STATEMENTS.items()
    },
}
