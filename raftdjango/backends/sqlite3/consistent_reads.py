"""Has reads wait until the local database is as fresh as the consistency level in force demands.

A statement outside of transactions, and a transaction that begins, take a new snapshot, so they
wait first. Inside a transaction the snapshot stays. If the project enters a stricter level there,
the transaction is replayed on a newer snapshot.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.client.consistency_scopes import active_scope
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Never

    from raftdjango.backends.sqlite3.database_file import DatabaseFile
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.client.consistency_levels import Level

PAUSE_S_MIN, PAUSE_S_MAX = 0.002, 0.1
"""A read that waits for a future log index doubles its pause between these bounds."""

_proven: dict[str, tuple[float, int]] = {}
"""For each database file, a moment and a log index that covers all commits before that moment.

All connections of the process share this, so `bounded()` asks the leader once per bound. The file
may have been lost and made anew since, so a reader checks that it has reached the index.
"""
_UNPROVEN = -math.inf, 0


def note_fresh(path: str, asked_at: float, index: int) -> None:
    """Record that the log up to `index` holds everything that was committed before `asked_at`."""
    if asked_at >= _proven.get(path, _UNPROVEN)[0]:
        _proven[path] = asked_at, index


class Freshness:
    """Tracks how fresh the snapshots of one connection are, and waits for fresher ones."""

    def __init__(
        self, django: DjangoState, local: LocalTransaction, refresh: Callable[[float], int]
    ) -> None:
        self._django = django
        self._local = local
        self._ask_node = refresh
        self._index = 0
        """The local database is known to have applied the log up to this index."""
        self._began_at = -math.inf
        """When the open transaction began."""
        self._snapshot_index = 0
        """The open transaction's snapshot is known to show the log up to this index."""
        self._fresh_at, self._fresh_index = _UNPROVEN
        """The entry of `_proven` when the open transaction took its snapshot."""
        self._file: DatabaseFile = django.wrapper.database_file  # type: ignore[attr-defined]

    # -- before a read --------------------------------------------------------------------------

    def before_reading_changes(self) -> None:
        """Make the system tables show this connection's writes. Only in a `TestCase` they lag."""

    def before_statement(self) -> None:
        """Wait for the level in force before a statement outside of transactions."""
        self.check_file()
        scope = active_scope(self._django.alias)
        if scope is not None:
            self.reach(scope.level)

    def before_transaction(self) -> None:
        """Wait for the level in force before a transaction begins and takes any lock."""
        now = time.monotonic()
        self.before_statement()
        self._note_snapshot(now)

    def inside_transaction(self, renew: Callable[[Callable[[], object]], None]) -> None:
        """Call `renew` if the transaction's snapshot is too old for the level in force."""
        self.check_file()
        scope = active_scope(self._django.alias)
        if scope is None:
            return
        level, began_at = scope.level, self._began_at
        moment = max(scope.entered_at, began_at)
        if self._fresh_at >= moment - level.staleness_s:
            index = max(level.index, 0 if level.staleness_s == math.inf else self._fresh_index)
            if self._snapshot_index < index:
                self._snapshot_index = self._read_index()
            if self._snapshot_index >= index:
                return
        renew(partial(self.reach, level, moment))
        self._note_snapshot(began_at)

    def _note_snapshot(self, began_at: float) -> None:
        # SQLite takes the snapshot later, so that shows at least what is known now.
        self._began_at = began_at
        self._fresh_at, self._fresh_index = _proven.get(self._django.path, _UNPROVEN)
        self._snapshot_index = self._index

    # -- waiting --------------------------------------------------------------------------------

    def reach(self, level: Level, moment: float | None = None) -> None:
        """Wait until the local database satisfies the level for a read that began at `moment`."""
        timeout_s = level.timeout_s or get_settings().commit_timeout_s
        deadline = time.monotonic() + timeout_s
        if not self._is_recent(level, time.monotonic() if moment is None else moment):
            self._refresh_for(level, timeout_s)
        if self._index < level.index:
            self.note_index(self.await_index(level, deadline, timeout_s))

    def _is_recent(self, level: Level, moment: float) -> bool:
        if level.staleness_s == math.inf:
            return True
        fresh_at, index = _proven.get(self._django.path, _UNPROVEN)
        if fresh_at <= moment - level.staleness_s:
            return False
        if self._index < index:
            found = self._read_index()
            self.note_index(found)
            return found >= index
        return True

    def await_index(self, level: Level, deadline: float, timeout_s: float) -> int:
        index, pause_s = self._read_index(), PAUSE_S_MIN
        while index < level.index:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                raise ClusterUnavailable(
                    f"A read was to show the database as of log index {level.index}, and the cluster "
                    f"has come to {index} only within {timeout_s:g} s. Is that index of this database?"
                )
            index = self._refresh_for(level, left_s)
            if index < level.index:
                time.sleep(min(pause_s, max(deadline - time.monotonic(), 0)))
                pause_s = min(pause_s * 2, PAUSE_S_MAX)
        return index

    def _refresh_for(self, level: Level, timeout_s: float) -> int:
        try:
            return self.refresh(timeout_s)
        except ClusterUnavailable as error:
            reason = str(error).removeprefix("Nothing was written: ")
            raise ClusterUnavailable(
                f"This machine could not answer a fresh read ({level}): {reason} What this machine has can "
                "be read under raftdjango.consistency.local()."
            ) from error

    def refresh(self, timeout_s: float) -> int:
        """Wait until the local file shows all that is committed now, and return that index."""
        index = self._ask_node(timeout_s)
        if not self._file.is_here():
            self._refuse_old_file()
        self.note_index(index)
        return index

    # -- the local file -------------------------------------------------------------------------

    def check_file(self) -> None:
        """Raise `ClusterUnavailable` if another file has taken the place of the connection's."""
        if self._file.is_superseded():
            self._refuse_old_file("Nothing was written. ")

    def _refuse_old_file(self, outcome: str = "") -> Never:
        """Fail what cannot move to the new file: an open transaction, or a cursor made earlier."""
        self._django.wrapper.close_at = 0.0  # Django closes it when the request ends.
        alias = self._django.alias
        raise ClusterUnavailable(
            f"The database file of {alias!r} was removed or replaced while this connection had it "
            f"open, and shows no more changes. {outcome}Open it anew: "
            f"connections[{alias!r}].close()."
        )

    def _read_index(self) -> int:
        """Return the last log index that the connection's snapshot shows."""
        try:
            return self._local.snapshot().index
        except ClusterUnavailable:
            return 0  # The raftnode has not set the database up yet.

    def note_index(self, index: int) -> None:
        self._index = max(self._index, index)
