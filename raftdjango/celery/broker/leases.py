"""Finds the workers that have died, and returns their messages to the queues.

A worker has a lease while it holds messages, and renews it. The lease does not end at a time, as
that of a named lock does: after an outage or a long migration, all leases would have ended at once.
Instead the other workers count the renewals that it misses. Each count is a write, and so proves
that the holder could have written too. No two clocks are compared.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from django.db.models import F

from raftdjango.celery.broker import queues
from raftdjango.celery.models import WorkerLease
from raftdjango.events.sources import local_database

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.celery")

RENEW_S = 2.0
MISSED_S = 4.0
"""A lease that has not changed for this long has missed a renewal."""
MISSED_MAX = 5
"""The holder counts as dead at this many, which is after 20 seconds."""

Seen = tuple[str, int, int]
"""A row of `WorkerLease`."""


class Leases:
    """One holder's lease, and what it has seen of all leases."""

    def __init__(
        self, using: str, holder: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._using, self._holder, self._clock = using, holder, clock
        self._rows = WorkerLease.objects.using(using)
        self._since: dict[Seen, float] = {}

    def need_writing(self, *, is_holding: bool) -> bool:
        """Look at the local database, and return whether `write` has something to do."""
        return bool(self._due()) or is_holding != self._exists()

    def write(self, *, is_holding: bool) -> None:
        """Count the misses of others, and keep this holder's lease. Call it under the write lock."""
        due = self._due()
        for holder, _, missed in due:
            if holder != self._holder:
                self._count_miss(holder, missed + 1)
        if not is_holding:
            if self._exists():
                self._rows.filter(pk=self._holder).delete()
        elif not self._exists():
            self._rows.create(holder=self._holder)
        elif any(holder == self._holder for holder, *_ in due):
            self._rows.filter(pk=self._holder).update(renewals=F("renewals") + 1, missed=0)

    def _exists(self) -> bool:
        return any(holder == self._holder for holder, *_ in self._since)

    def _due(self) -> list[Seen]:
        with local_database(self._using) as database:
            sql = f"SELECT holder, renewals, missed FROM {WorkerLease._meta.db_table}"  # noqa: S608
            rows = database.execute(sql).fetchall()
        now = self._clock()
        self._since = {row: self._since.get(row, now) for row in rows}
        return [
            row
            for row, since in self._since.items()
            if now - since >= (MISSED_S if row[0] != self._holder else 0 if row[2] else RENEW_S)
        ]

    def _count_miss(self, holder: str, missed: int) -> None:
        if missed < MISSED_MAX:
            self._rows.filter(pk=holder).update(missed=missed)
            return
        logger.warning("The worker %s has stopped answering. Others take its tasks.", holder)
        queues.bury(queues.held_by(self._using, holder), f"The worker {holder} stopped answering")
        self._rows.filter(pk=holder).delete()
