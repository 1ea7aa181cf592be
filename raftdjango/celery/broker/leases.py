"""Detects dead workers and returns their messages to the queues.

A worker has a lease for as long as it holds messages, and renews the lease periodically. Unlike the
lease of a named lock, a worker's lease has no expiry time, because all leases would then expire at
once after an outage or a long migration. Instead, the other workers count the renewals that the
holder misses. Recording a missed renewal is itself a write, which proves that the cluster was
accepting writes at the time. Clocks on different machines are never compared.

Requests for the write lock are granted in order, so a live holder misses its turn only if its
request times out behind a long transaction. A worker that has just timed out therefore records no
miss when it gets the lock.
"""

from __future__ import annotations

import logging
import math
import time
from typing import TYPE_CHECKING, NamedTuple

from django.db.models import F

from raftdjango.celery.broker import queues
from raftdjango.celery.models import WorkerLease
from raftdjango.events.sources import local_database

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.celery")

RENEWAL_INTERVAL_S = 2.0
"""Interval between lease renewals."""
RENEWAL_TIMEOUT_S = 4.0
"""A renewal counts as missed if the lease has not changed for this long."""
MISSED_RENEWALS_MAX = 5
"""Number of consecutive missed renewals (20 seconds) after which a worker is considered dead."""


class LeaseRow(NamedTuple):
    """The column values of a `WorkerLease` row."""

    holder: str
    renewals: int
    missed: int


class Leases:
    """Maintains the lease of one holder and monitors the leases of all other holders."""

    def __init__(
        self, using: str, holder: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._using = using
        self._holder = holder
        self._clock = clock
        self._rows = WorkerLease.objects.using(using)
        self._unchanged_since: dict[LeaseRow, float] = {}

    def needs_write(self, *, is_holding: bool) -> bool:
        """Return whether `write()` has anything to do, according to the local database."""
        return bool(self._poll_due_leases()) or is_holding != self._has_lease()

    def write(self, *, is_holding: bool) -> None:
        """Record other holders' missed renewals, and create, renew or delete this holder's lease.

        The caller must hold the write lock.
        """
        due_leases = self._poll_due_leases()
        for lease in due_leases:
            if lease.holder != self._holder:
                self._record_miss(lease.holder, lease.missed + 1)
        if not is_holding:
            if self._has_lease():
                self._rows.filter(pk=self._holder).delete()
        elif not self._has_lease():
            self._rows.create(holder=self._holder)
        elif any(lease.holder == self._holder for lease in due_leases):
            self._rows.filter(pk=self._holder).update(renewals=F("renewals") + 1, missed=0)

    def extend_others(self) -> None:
        """Give the other holders a full timeout from now, because they may not have had a turn."""
        for lease in self._unchanged_since:
            if lease.holder != self._holder:
                self._unchanged_since[lease] = self._clock()

    def next_due_at(self) -> float:
        """Return the time at which the first of the known leases needs a write, or infinity."""
        return min(
            (since + self._due_after_s(lease) for lease, since in self._unchanged_since.items()),
            default=math.inf,
        )

    def _has_lease(self) -> bool:
        return any(lease.holder == self._holder for lease in self._unchanged_since)

    def _poll_due_leases(self) -> list[LeaseRow]:
        """Return this holder's lease if it needs renewing, and other holders' overdue leases."""
        with local_database(self._using) as database:
            table = WorkerLease._meta.db_table
            sql = f"SELECT holder, renewals, missed FROM {table}"  # noqa: S608
            rows = database.execute(sql).fetchall()
        now = self._clock()
        self._unchanged_since = {
            lease: self._unchanged_since.get(lease, now) for lease in map(LeaseRow._make, rows)
        }
        return [
            lease
            for lease, since in self._unchanged_since.items()
            if now - since >= self._due_after_s(lease)
        ]

    def _due_after_s(self, lease: LeaseRow) -> float:
        if lease.holder != self._holder:
            return RENEWAL_TIMEOUT_S
        if lease.missed:
            return 0  # Another worker has already recorded a miss, so renew immediately.
        return RENEWAL_INTERVAL_S

    def _record_miss(self, holder: str, missed: int) -> None:
        if missed < MISSED_RENEWALS_MAX:
            self._rows.filter(pk=holder).update(missed=missed)
            return
        logger.warning(
            "Worker %s has stopped responding. Other workers will take over its tasks.", holder
        )
        rows = queues.held_by(self._using, holder)
        queues.handle_death(rows, f"Worker {holder} stopped responding.")
        self._rows.filter(pk=holder).delete()
