"""Decide when a standby scheduler takes over.

Each renewal of a lease is a replicated write, so the active scheduler renews its lease only while
work is pending: a due run, an outbox row or an `@on_change` change. An expired lease therefore does
not mean that its holder is dead. A standby asks a silent holder for a renewal, and takes over only
if none follows. It asks:

* if work has waited for a second. The work alone does not prove that the holder is dead, because a
  standby whose clock is ahead finds runs that are not due yet.
* if it has not seen a renewal since the holder or the schedule last changed. The holder must store
  the tasks that its settings define, and notice paused tasks, even if nothing is due.
* repeatedly, if the holder has other settings, as during a deploy. The holder then stays active for
  as long as it runs, and the two schedulers never alternate between their schedules.

Safety does not depend on these decisions, because the lock fences each run.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery import scheduler_lock
from raftdjango.celery.due_times import list_next_runs

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from celery import Celery

    from raftdjango.celery.scheduler_lock import Holder

TAKEOVER_DELAY_S = 2.0
"""How long a standby waits for a renewal before it takes over."""
REQUEST_DELAY_S = 1.0
"""The part of that delay in which the holder can find pending work without being asked."""
RELOAD_INTERVAL_S = 300.0
"""Interval at which a standby reloads the schedule, since a bulk update sets no timestamp."""


class Standby:
    """Watches the holder of the scheduler lock for a scheduler that is not active."""

    def __init__(
        self, using: str, app: Celery, *, settings: str, has_unsent_tasks: Callable[[], bool]
    ) -> None:
        """`settings` is the result of `describe_settings()` for this scheduler."""
        self._using = using
        self._app = app
        self._settings = settings
        self._has_unsent_tasks = has_unsent_tasks
        self._lease: tuple[int, int] | None = None
        """The token and the renewal time that the remaining attributes refer to."""
        self._waiting_since: float | None = None
        self._takeover_at: float | None = None
        """The monotonic time by which the holder must answer the request for a renewal."""
        self._confirmed: tuple[int, datetime | None] | None = None
        """The holder's token and the schedule's timestamp at the holder's last renewal."""
        self._next_due: datetime | None = None
        self._loaded_at = -math.inf

    def should_take_over(self, holder: Holder, edited_at: datetime | None, now: datetime) -> bool:
        """Return whether the holder seems to be dead. `edited_at` is the schedule's timestamp."""
        state = (holder.token, edited_at)
        if (holder.token, holder.renewed_ms) != self._lease:
            self._note_lease(holder, state)
        is_confirmed = state == self._confirmed
        if not self._is_silent(holder) or (is_confirmed and not self._has_work(now)):
            self._stop_waiting()
            return False
        return self._has_waited(request_delay_s=REQUEST_DELAY_S if is_confirmed else 0.0)

    def _note_lease(self, holder: Holder, state: tuple[int, datetime | None]) -> None:
        # A recent lease is not enough, because its holder may have died just after taking it.
        is_renewal = self._lease is not None and self._lease[0] == holder.token
        has_same_settings = holder.description.endswith(self._settings)
        self._confirmed = state if is_renewal and has_same_settings else None
        self._lease = (holder.token, holder.renewed_ms)
        self._loaded_at = -math.inf  # Each run renews the lease, and changes the due times.
        self._stop_waiting()

    def _stop_waiting(self) -> None:
        self._waiting_since = None
        self._takeover_at = None

    def _has_waited(self, request_delay_s: float) -> bool:
        """Ask for a renewal after the given delay, and return whether the answer is overdue."""
        if self._takeover_at is not None:
            return time.monotonic() >= self._takeover_at
        if self._waiting_since is None:
            self._waiting_since = time.monotonic()
        if time.monotonic() - self._waiting_since >= request_delay_s:
            scheduler_lock.request_renewal(self._using)
            self._takeover_at = time.monotonic() + TAKEOVER_DELAY_S - request_delay_s
        return False

    def _is_silent(self, holder: Holder) -> bool:
        """Return whether the lease has expired, or will have expired after the takeover delay."""
        now_ms = replication_of(connections[self._using]).client.cluster_time_ms()
        # A renewal time in the future comes from a backup of another cluster.
        return abs(now_ms - holder.renewed_ms) > 1000 * (scheduler_lock.LEASE_S - TAKEOVER_DELAY_S)

    def _has_work(self, now: datetime) -> bool:
        if time.monotonic() - self._loaded_at >= RELOAD_INTERVAL_S:
            self._next_due = min((due for due, _ in list_next_runs(self._app)), default=None)
            self._loaded_at = time.monotonic()
        return (self._next_due is not None and self._next_due <= now) or self._has_unsent_tasks()
