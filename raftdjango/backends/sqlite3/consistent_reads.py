"""Delays reads until the local database satisfies the active consistency level.

A new transaction and a statement in autocommit mode each take a new snapshot, so they wait before
they start. Within a transaction, the snapshot does not change. If the application switches to a
stricter level in the middle of a transaction, the transaction is replayed on a newer snapshot.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.consistency_scopes import active_scope
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.wire.legacy_texts import NOTHING_WRITTEN
from raftdjango.utils.wording import sentence

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Never

    from raftdjango.backends.node_client.consistency_levels import Level
    from raftdjango.backends.sqlite3.database_file import DatabaseFile
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.backends.sqlite3.proposer import Proposer

# Bounds of the exponential backoff for a read that waits for a future log index.
RETRY_DELAY_S_MIN = 0.002
RETRY_DELAY_S_MAX = 0.1

_sync_point_by_path: dict[str, tuple[float, int]] = {}
"""The latest sync point of each database file, as a (time, log index) pair.

The log up to that index contains everything committed before that time. All connections in the
process share these values, so `bounded()` contacts the leader only once per staleness period. The
file may have been lost and rebuilt since the sync point, so a reader must still check that the file
has reached the index.
"""
_proof_by_path: dict[str, tuple[float, int]] = {}
"""Like `_sync_point_by_path`, but a running migration may come after the index."""
_NEVER_SYNCED = (-math.inf, 0)
"""The initial sync point of a file, used until this process first syncs with the leader."""


def record_sync_point(
    path: str, requested_at: float, index: int, *, may_skip_migration: bool = False
) -> None:
    """Record that the log up to `index` contains everything committed before `requested_at`."""
    point = (requested_at, index)
    _proof_by_path[path] = max(point, _proof_by_path.get(path, _NEVER_SYNCED))
    if not may_skip_migration:
        _sync_point_by_path[path] = max(point, _sync_point_by_path.get(path, _NEVER_SYNCED))


class ConsistencyTracker:
    """Tracks how up to date a connection's snapshots are, and waits for newer data when needed."""

    def __init__(self, django: DjangoState, local: LocalTransaction, proposer: Proposer) -> None:
        self._django = django
        self._local = local
        self._proposer = proposer
        self._index = 0
        """A lower bound on the applied index of the local database."""
        self._began_at = -math.inf
        """The time at which the open transaction began."""
        self._snapshot_index = 0
        """A lower bound on the log index of the open transaction's snapshot."""
        self._sync_point = _NEVER_SYNCED
        """The sync point that was current when the open transaction took its snapshot."""
        self._file: DatabaseFile = django.wrapper.database_file  # type: ignore[attr-defined]

    # -- Before a read --------------------------------------------------------------------------

    def before_reading_changes(self) -> None:
        """Ensure that the system tables reflect this connection's writes.

        This is a hook for subclasses, since the tables can only be out of date in a `TestCase`.
        """

    def before_statement(self) -> None:
        """Delay a statement in autocommit mode until the active consistency level is satisfied."""
        self.check_file()
        scope = active_scope(self._django.alias)
        if scope is not None:
            self.wait_for_level(scope.level)

    def before_transaction(self) -> None:
        """Wait until the active consistency level is satisfied.

        Call this before a transaction begins or acquires a lock.
        """
        now = time.monotonic()
        self.before_statement()
        self._record_snapshot(now)

    def inside_transaction(self, renew_snapshot: Callable[[Callable[[], object]], None]) -> None:
        """Call `renew_snapshot` if the transaction's snapshot is too old for the active level."""
        self.check_file()
        scope = active_scope(self._django.alias)
        if scope is None:
            return
        level = scope.level
        began_at = self._began_at
        read_at = max(scope.entered_at, began_at)
        synced_at, synced_index = self._sync_point
        if synced_at >= read_at - level.staleness_s:
            required_index = max(level.index, 0 if level.staleness_s == math.inf else synced_index)
            if self._snapshot_index < required_index:
                self._snapshot_index = self._read_index()
            if self._snapshot_index >= required_index:
                return
        renew_snapshot(partial(self.wait_for_level, level, read_at))
        self._record_snapshot(began_at)

    def _record_snapshot(self, began_at: float) -> None:
        # SQLite takes the snapshot after this call, so it is at least as recent as these values.
        self._began_at = began_at
        self._sync_point = _sync_point_by_path.get(self._django.path, _NEVER_SYNCED)
        self._snapshot_index = self._index

    # -- Waiting --------------------------------------------------------------------------------

    def wait_for_level(self, level: Level, read_at: float | None = None) -> None:
        """Wait until the local database satisfies `level` for a read that began at `read_at`."""
        timeout_s = level.timeout_s or get_settings().commit_timeout_s
        deadline = time.monotonic() + timeout_s
        if read_at is None:
            read_at = time.monotonic()
        if not self._is_recent(level, read_at):
            self._refresh_for(level, timeout_s)
        if self._index < level.index:
            self.record_index(self.wait_for_index(level, deadline, timeout_s))

    def _is_recent(self, level: Level, read_at: float) -> bool:
        return level.staleness_s == math.inf or self.has_commits_before(read_at - level.staleness_s)

    def latest_proven_index(self) -> int:
        """Return the log index that this process's latest wait or commit has reached."""
        _, index = _proof_by_path.get(self._django.path, _NEVER_SYNCED)
        return index

    def has_commits_before(self, moment: float, *, may_skip_migration: bool = False) -> bool:
        """Return whether the local file is known to contain all commits before a monotonic time."""
        points = _proof_by_path if may_skip_migration else _sync_point_by_path
        synced_at, synced_index = points.get(self._django.path, _NEVER_SYNCED)
        if synced_at <= moment:
            return False
        if self._index < synced_index:
            applied_index = self._read_index()
            self.record_index(applied_index)
            return applied_index >= synced_index
        return True

    def wait_for_index(self, level: Level, deadline: float, timeout_s: float) -> int:
        """Wait until the local database has reached `level.index`, and return its applied index."""
        index = self._read_index()
        delay_s = RETRY_DELAY_S_MIN
        while index < level.index:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                raise ClusterUnavailable(
                    f"The read timed out after {timeout_s:g} s waiting for log index "
                    f"{level.index}. The cluster has only reached index {index}. Check that the "
                    "requested index belongs to this database."
                )
            index = self._refresh_for(level, remaining_s)
            if index < level.index:
                time.sleep(min(delay_s, max(deadline - time.monotonic(), 0)))
                delay_s = min(delay_s * 2, RETRY_DELAY_S_MAX)
        return index

    def _refresh_for(self, level: Level, timeout_s: float) -> int:
        try:
            return self.refresh(timeout_s)
        except ClusterUnavailable as error:
            reason = sentence(str(error).removeprefix(NOTHING_WRITTEN))
            raise ClusterUnavailable(
                f"This machine could not serve a consistent read ({level}). {reason} To read the "
                "local data, which may be stale, use raftdjango.consistency.local()."
            ) from error

    def refresh(
        self, timeout_s: float, *, may_skip_migration: bool = False, retry: bool = True
    ) -> int:
        """Wait until the local file contains all commits so far. See `NodeClient.refresh`."""
        proposer = self._proposer
        index = proposer.refresh(timeout_s, may_skip_migration=may_skip_migration, retry=retry)
        self.accept_index(index)
        return index

    def accept_index(self, index: int) -> None:
        """Record the raftnode's applied index, or raise an exception if it uses another file."""
        if not self._file.is_current():
            self._raise_file_replaced()
        self.record_index(index)

    # -- The local file -------------------------------------------------------------------------

    def check_file(self) -> None:
        """Raise `ClusterUnavailable` if the connection's database file has been replaced."""
        if self._file.is_superseded():
            self._raise_file_replaced(nothing_written=True)

    def _raise_file_replaced(self, *, nothing_written: bool = False) -> Never:
        """Raise an error, because an open transaction or cursor cannot switch to the new file."""
        self._django.wrapper.close_at = 0.0  # Make Django close the connection after the request.
        alias = self._django.wrapper.alias
        sentences = [
            (
                f"The database file of {alias!r} was removed or replaced while this connection had "
                "it open, so the connection no longer sees new changes."
            )
        ]
        if nothing_written:
            sentences.append("Nothing was written.")
        sentences.append(f"To reconnect, call connections[{alias!r}].close().")
        raise ClusterUnavailable(" ".join(sentences))

    def _read_index(self) -> int:
        """Return the log index of the connection's current snapshot."""
        try:
            return self._local.snapshot().index
        except ClusterUnavailable:
            return 0  # The raftnode has not initialized the database yet.

    def record_index(self, index: int) -> None:
        """Record that the local database has applied the log at least up to `index`."""
        self._index = max(self._index, index)
