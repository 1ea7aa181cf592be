"""Makes a connection wait for proof that its database is current, before it reads.

The proof is that of `linearizable()`, for the moment that `backends/node_client/work.py`
determines. No message to the raftnode is needed if this process has completed a wait or a commit
that began after that moment.

A grant of the write lock is a proof only if the raftnode says so, because a leader that has been
replaced can still grant the lock. A transaction that needs both asks for the lock first if this
process's previous grant was a proof. Otherwise, it gets the proof first, so that other writers need
not wait for that round trip. After a wrong guess, it releases the lock and does the same.

A wait that fails raises `ClusterUnavailable`. A machine cannot tell an outage of the whole cluster
from being cut off while the others continue, so it must not read the data that it has.

Nothing waits in these cases:

* The code or the project has chosen a consistency level.
* The machine is the cluster's only member, or has neither data nor a raftnode yet, as in the build
  of an image.
* The machine is a replica, whose purpose is to spare reads the round trip. Only a request with an
  unsafe method waits there.
* The code is the raftnode, an operator's command, or is otherwise `unchecked()`.
"""

from __future__ import annotations

import logging
import math
import os
import time
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import loading, outages, waits, work, worker_waits
from raftdjango.backends.node_client.consistency_levels import PER_REQUEST
from raftdjango.backends.node_client.consistency_scopes import (
    active_scope,
    has_explicit_level,
    is_unchecked,
)
from raftdjango.backends.node_client.interface import failure_reason, unavailable_error
from raftdjango.backends.node_client.lost_database import is_nearly_empty
from raftdjango.backends.node_client.sole_member import is_sole_member
from raftdjango.backends.node_client.starter import starter_for
from raftdjango.backends.sqlite3.consistent_reads import record_sync_point
from raftdjango.backends.sqlite3.write_lock import ACQUIRE_TIMEOUT_S
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.wire.legacy_texts import NOTHING_WRITTEN
from raftdjango.utils.advice import instruction
from raftdjango.utils.wording import sentence

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.node_client.early_proofs import EarlyProofs
    from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.executor import Executor

logger = logging.getLogger("raftdjango.client")

OUTAGE_TIMEOUT_S = 1.0
"""In a known outage, how long a raftnode that accepts the request gets to provide a proof."""
RETRY_DELAY_S = 0.5


class ReadWaiter:
    """Performs the waits of the code that uses one connection."""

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
        self._local = executor.local
        self._lock = executor.lock
        self._proposer = executor.proposer
        self._lock_timeout_s = max(ACQUIRE_TIMEOUT_S, executor.lock.timeout_s)
        self._has_raftnode = has_raftnode
        self._settled_moment = -math.inf
        """The latest moment for which this connection needs no further wait."""
        self._is_waiting = False

    @property
    def is_settled(self) -> bool:
        """Whether the caller's reads are current without another call of `wait()`."""
        if self._settled_moment >= work.moment():
            return True
        scope = active_scope(self._django.alias)
        return scope is not None and scope.level.staleness_s == 0

    @property
    def is_required(self) -> bool:
        """Whether the caller's reads are subject to the default wait."""
        return not (
            is_unchecked()
            or has_explicit_level(self._django.alias)
            or get_settings().default_consistency != PER_REQUEST
            # A signal handler cannot use the client while the code that it has interrupted does.
            or self._is_waiting
            or self._proposer.is_proposing
        )

    def wait(
        self, request_lock: Callable[[], object] | None = None, *, is_write: bool = False
    ) -> None:
        """Wait if necessary, or raise `ClusterUnavailable`. `is_write` selects the message.

        `request_lock` requests the write lock, if the caller's next statement would do so anyway.
        """
        moment = work.moment()
        if self._settled_moment >= moment or not self.is_required:
            return
        is_exempt = self._has_raftnode and self._is_exempt()
        if not (is_exempt or (request_lock and self._prove_by_grant(moment, request_lock))):
            try:
                self._is_waiting = True
                self._prove_or_pause(moment)
            except ClusterUnavailable as error:
                raise self._explain(error, is_write=is_write) from error
            finally:
                self._is_waiting = False
        self._settled_moment = moment

    def _is_exempt(self) -> bool:
        alias = self._django.alias
        local = self._local
        snapshot_at = local.began_at if local.connection.in_transaction else time.monotonic()
        if is_sole_member(alias, local.connection.rows, snapshot_at):
            return True
        if loading.is_local_process() or _is_local_on_replica():
            return True
        if work.current() is None and _is_new_machine(self._django.path):
            return True
        # A raftnode that starts on demand is the only member, even before its first start.
        starter = starter_for(alias)
        return starter is not None and not starter.is_claimed()

    def _has_proof(self, moment: float) -> bool:
        return self._consistency.has_commits_before(moment, may_skip_migration=True)

    def _prove_by_grant(self, moment: float, request_lock: Callable[[], object]) -> bool:
        """Request the lock if its grant may save a round trip. Return whether it was a proof."""
        if not (self._has_raftnode and self._lock.expects_proof):
            return False
        if outages.is_known(self._django.alias) or self._has_proof(moment):
            return False
        requested_at = time.monotonic()
        request_lock()
        hold = self._lock.hold
        if hold is None:
            return False
        if not hold.proven_index:
            # The proof may take an election or a whole outage, after which this lock is worthless.
            self._lock.release_write_lock(is_voluntary=True)
            return False
        record_sync_point(self._django.path, requested_at, hold.proven_index)
        self._consistency.accept_index(hold.proven_index)
        return True

    def _prove_or_pause(self, moment: float) -> None:
        began_at = time.monotonic()
        has_warned = False
        while True:
            try:
                self._prove(moment)
            except ClusterUnavailable as error:
                if time.monotonic() - began_at >= worker_waits.pause_limit_s():
                    raise
                self._consistency.check_file()  # No wait can help if the file has been replaced.
                if not has_warned:
                    has_warned = True
                    logger.warning(
                        "This process cannot confirm that the database %r is current, so it pauses "
                        "until the cluster is available. %s",
                        self._django.alias,
                        _describe(error),
                    )
                time.sleep(RETRY_DELAY_S)
            else:
                return

    def _prove(self, moment: float) -> None:
        alias = self._django.alias
        early_proofs = self._early_proofs(moment)
        if self._has_proof(moment):
            return
        with waits.waiting(alias):
            if early_proofs is not None and (proof := early_proofs.take(alias, moment)):
                record_sync_point(self._django.path, *proof, may_skip_migration=True)
                self._consistency.accept_index(proof.log_index)
                # The response may have arrived long ago, so this must not raise the limit.
                work.record_wait(time.monotonic() - proof.requested_at, was_current=False)
            elif self._has_raftnode:
                self._catch_up()
            else:
                self._refresh(get_settings().commit_timeout_s)

    def _early_proofs(self, moment: float) -> EarlyProofs | None:
        """Tell the current request that it needs a proof, and return its early proofs."""
        current = work.current()
        if current is None or not self._has_raftnode:
            return None
        if early_proofs := current.early_proofs:
            early_proofs.record_need(self._django.alias, is_prompt=moment == current.began_at)
        return early_proofs

    # -- Asking the raftnode ----------------------------------------------------------------------

    def _catch_up(self) -> None:
        """Get a new proof, and give up quickly if the outage is known."""
        alias = self._django.alias
        try:
            if outages.is_known(alias):
                self._refresh(OUTAGE_TIMEOUT_S, retry=False)
            else:
                self._catch_up_like_a_write()
        except ClusterUnavailable:
            outages.record_failure(alias)
            raise
        outages.record_success(alias)

    def _catch_up_like_a_write(self) -> None:
        """Wait as long as a write waits for a leader or, if there is one, for the write lock.

        A machine that has a leader is merely behind, for example while it applies a large import.
        """
        timeout_s = get_settings().commit_timeout_s
        deadline = time.monotonic() + self._lock_timeout_s
        while True:
            expires_at = time.monotonic() + timeout_s
            try:
                self._refresh(timeout_s)
            except ClusterUnavailable:
                now = time.monotonic()
                # The raftnode's timeout is rounded down, so it can end slightly early.
                has_timed_out = expires_at - now < timeout_s / 2
                if not has_timed_out or now >= deadline or not self._has_leader():
                    raise
                timeout_s = min(timeout_s, deadline - now)
            else:
                return

    def _refresh(self, timeout_s: float, *, retry: bool = True) -> None:
        known_index = self._consistency.latest_proven_index()
        started_at = time.monotonic()
        index = self._consistency.refresh(timeout_s, may_skip_migration=True, retry=retry)
        work.record_wait(time.monotonic() - started_at, was_current=index == known_index)

    def _has_leader(self) -> bool:
        try:
            return bool(self._proposer.client.status(timeout_s=0).get("leader"))
        except ClusterUnavailable:
            return False

    def _explain(self, error: ClusterUnavailable, *, is_write: bool) -> ClusterUnavailable:
        if is_write:
            reason, has_remedy = failure_reason(error)
            return unavailable_error(reason.removeprefix(NOTHING_WRITTEN), has_remedy=has_remedy)
        prefix = (
            f"The database {self._django.alias!r} cannot be read, because this machine cannot "
            "confirm that its data is current. "
        )
        return unavailable_error(_describe(error), has_remedy=True, prefix=prefix)


def has_current_reads(alias: str) -> bool:
    """Return whether the caller waits for current data before it reads a database."""
    if scope := active_scope(alias):
        return scope.level.staleness_s == 0
    if has_explicit_level(alias) or get_settings().default_consistency != PER_REQUEST:
        return False
    return not _is_local_on_replica()


def _describe(error: ClusterUnavailable) -> str:
    """Return the reason for a failed wait, and what to do about it."""
    reason, has_remedy = failure_reason(error)
    reason = sentence(reason.removeprefix(NOTHING_WRITTEN))
    return reason if has_remedy else f"{reason} To find the cause, {instruction('status')}."


def _is_new_machine(path: str) -> bool:
    """Return whether the database is empty and no raftnode has ever run on this machine."""
    return is_nearly_empty(path) and not os.path.exists(get_settings().data_dir)  # noqa: PTH110


def _is_local_on_replica() -> bool:
    current = work.current()
    return not (current and current.is_unsafe_request) and is_replica(get_settings().data_dir)
