"""Makes an HTTP request wait, once for each database, until it sees all earlier writes.

The wait is that of `linearizable()`, for the moment at which the request began. It precedes the
request's first read, and is unnecessary in these cases:

* The read comes with the write lock, which is only granted after all earlier writes are visible.
* This process has completed a wait or a commit that began after the request did.
* The project has chosen a consistency level for the read.
* The method is safe and the machine is a replica, whose purpose is to spare reads the round trip.
  `ReadYourWritesMiddleware` similarly exempts a browser's safe requests.

Unlike `linearizable()`, a wait that fails raises no error, because a site must stay readable in an
outage. The request reads the local data instead, and can no longer write to that database. A view
that saves a row that it has read would otherwise undo the writes that it has missed.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.write_lock import ACQUIRE_TIMEOUT_S
from raftdjango.client import request_reads, waits
from raftdjango.client.consistency_scopes import has_explicit_level
from raftdjango.client.interface import failure_reason
from raftdjango.client.read_outages import SAFE_WAIT_S, read_outages
from raftdjango.client.starter import starter_for
from raftdjango.conf import get_settings
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.wire.advice import MANAGE
from raftdjango.wire.legacy_texts import NOTHING_WRITTEN
from raftdjango.wire.wording import sentence

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.executor import Executor
    from raftdjango.client.request_reads import RequestReads


class RequestWaiter:
    """Performs the waits of the requests that use one connection."""

    def __init__(
        self,
        django: DjangoState,
        consistency: ConsistencyTracker,
        executor: Executor,
        *,
        has_raftnode: bool,
    ) -> None:
        """`has_raftnode` is false for a test database, whose cluster runs in this process."""
        self._django = django
        self._consistency = consistency
        self._proposer = executor.proposer
        self._lock_timeout_s = max(ACQUIRE_TIMEOUT_S, executor.lock.timeout_s)
        self._has_raftnode = has_raftnode
        self._waited_for: RequestReads | None = None

    @property
    def is_pending(self) -> bool:
        """Whether a read that takes a new snapshot must call `wait()` first."""
        request = request_reads.current()
        return (
            request is not None
            and request is not self._waited_for
            and not has_explicit_level(self._django.alias)
        )

    def wait(self) -> None:
        """Wait for the writes that precede the current request, unless that has been done."""
        request = request_reads.current()
        if request is None or not self.is_pending:
            return
        # The request may already have waited on another of its connections.
        has_failed = self._django.path in request.stale_alias_by_path
        if not (has_failed or self._is_exempt(request) or self._is_current(request)):
            self._try_catch_up(request)
        self._waited_for = request

    def check_can_write(self) -> None:
        """Raise `ClusterUnavailable` if the current request has read stale data."""
        request = request_reads.current()
        if request is not None and self._django.path in request.stale_alias_by_path:
            raise ClusterUnavailable(
                f"{NOTHING_WRITTEN}This request may have read stale data from the database "
                f"{self._django.alias!r}, because this machine could not catch up with the "
                f"cluster. Send the request again. If the error persists, run '{MANAGE} raftctl "
                "status'."
            )

    def _is_current(self, request: RequestReads) -> bool:
        return self._consistency.has_commits_before(request.began_at)

    def _is_exempt(self, request: RequestReads) -> bool:
        if not self._has_raftnode:
            return False
        if request.is_safe and is_replica(get_settings().data_dir):
            return True
        # A raftnode that starts on demand is the only member, so its file is never behind.
        starter = starter_for(self._django.alias)
        return starter is not None and not starter.is_claimed()

    def _try_catch_up(self, request: RequestReads) -> None:
        alias = self._django.alias
        outages = read_outages.get()
        if request.is_safe and outages.is_suspended(alias):
            request.stale_alias_by_path[self._django.path] = alias
            outages.on_skipped_wait(alias)
            return
        started_at = time.monotonic()
        try:
            with waits.waiting(alias):
                if request.is_safe:
                    self._catch_up_briefly(SAFE_WAIT_S - request.waited_s)
                elif request.stale_alias_by_path:
                    # The request has waited out one outage, which probably affects every database.
                    self._catch_up_briefly(min(SAFE_WAIT_S, get_settings().commit_timeout_s))
                else:
                    self._catch_up_like_a_write()
        except ClusterUnavailable as error:
            request.stale_alias_by_path[self._django.path] = alias
            if self._has_raftnode:
                reason, _ = failure_reason(error)
                outages.on_failed_wait(alias, sentence(reason.removeprefix(NOTHING_WRITTEN)))
        finally:
            request.waited_s += time.monotonic() - started_at

    def _catch_up_briefly(self, timeout_s: float) -> None:
        if timeout_s <= 0:
            raise ClusterUnavailable("A request has used up its time waiting for other databases.")
        self._consistency.refresh(timeout_s, is_strict=True)

    def _catch_up_like_a_write(self) -> None:
        """Wait as long as a write waits for a leader or, if there is one, for the write lock.

        A machine that has a leader is merely behind, for example while it applies a migration.
        """
        timeout_s = get_settings().commit_timeout_s
        deadline = time.monotonic() + self._lock_timeout_s
        while True:
            expires_at = time.monotonic() + timeout_s
            try:
                self._consistency.refresh(timeout_s)
            except ClusterUnavailable:
                now = time.monotonic()
                # The raftnode's timeout is rounded down, so it can end slightly early.
                has_timed_out = expires_at - now < timeout_s / 2
                if not has_timed_out or now >= deadline or not self._has_leader():
                    raise
                timeout_s = min(timeout_s, deadline - now)
            else:
                return

    def _has_leader(self) -> bool:
        try:
            return bool(self._proposer.client.status(timeout_s=0).get("leader"))
        except ClusterUnavailable:
            return False
