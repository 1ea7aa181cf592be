"""Read and annotate the named lock that the active scheduler holds.

The lock's rows are also how the schedulers communicate. The holder's description ends with a digest
of its settings, and a standby asks the holder for a renewal by increasing the lock's last token.
`standby.py` explains when it does so.
"""

# ruff: noqa: S608 - Only table names are interpolated into the SQL.

from __future__ import annotations

import hashlib
from typing import NamedTuple

from django.db.models import F, Value
from django.db.models.functions import Concat

from raftdjango.backends.node_client.own_writes import unrecorded
from raftdjango.events.sources import local_database
from raftdjango.locks import HeldLock
from raftdjango.models import LockPlace, NamedLock

LOCK_NAME = "celery beat"
LEASE_S = 6.0
"""Lease duration of the lock. If a busy scheduler dies, the failover takes this long."""


class Holder(NamedTuple):
    """The first slot in the lock's queue. Its lease may have expired."""

    token: int
    description: str
    renewed_ms: int
    last_token: int
    """The lock's last token, which grows whenever another scheduler asks for a renewal."""


def new_slot(using: str) -> HeldLock:
    """Return a slot that has not joined the lock's queue yet."""
    return HeldLock(LOCK_NAME, using=using, lease_s=LEASE_S)


def read_holder(using: str) -> Holder | None:
    """Return the lock's holder according to the local database, or None if the lock is free."""
    # Every scheduler polls this function, and the ORM would cost far more than the query.
    sql = (
        f"SELECT token, holder, renewed_ms, last_token FROM {LockPlace._meta.db_table}"
        f" JOIN {NamedLock._meta.db_table} ON name = lock_id WHERE name = ? ORDER BY token LIMIT 1"
    )
    with local_database(using) as database:
        rows = database.execute(sql, [LOCK_NAME]).fetchall()
    return Holder(*rows[0]) if rows else None


def describe_settings(*values: object) -> str:
    """Return the text with which a scheduler that has these settings ends its description."""
    return f", schedule {hashlib.sha256(repr(values).encode()).hexdigest()[:12]}"


@unrecorded()
def announce_settings(lock: HeldLock, description: str) -> None:
    """Tell the other schedulers which settings the holder has stored."""
    slot = LockPlace.objects.using(lock.using).filter(lock=LOCK_NAME, token=lock.token)
    slot.update(holder=Concat("holder", Value(description)))


@unrecorded()
def request_renewal(using: str) -> None:
    """Ask the lock's holder to show that it is running. Skipping a token does no harm."""
    NamedLock.objects.using(using).filter(name=LOCK_NAME).update(last_token=F("last_token") + 1)
