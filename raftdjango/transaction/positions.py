"""Lets the receiver of a task, a channel message or a cache write see what its sender had seen.

Each database has its own log, so a machine can apply a message before the rows that the message
refers to. The sender therefore attaches its *position* in each database, and the receiver waits
until it has reached those positions. In a healthy cluster, this takes a few milliseconds at most.

The wait for current data (see `backends/sqlite3/read_waits.py`) is no substitute. Replicas and
`local()` skip that wait, and a message can arrive after its receiver has waited.

A position can outlive the log that it refers to, and must not block anyone then:

* A restore continues the log, so earlier positions have already been reached.
* A recovered or cloned cluster has a new id, and ignores positions that have a different id.
* If the log has reverted under the same id, or the position has no id, the index may never be
  reached. A receiver that is behind therefore asks the leader, and waits only for the commit index.
"""

from __future__ import annotations

import json
import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from django.db import Error, connections

from raftdjango.backends.node_client.own_writes import last_write_index
from raftdjango.backends.sqlite3.replication import component_overrides, replication_of
from raftdjango.conf import is_shard, replicated_aliases
from raftdjango.formats.system_tables.schema import CHANGES, STATE
from raftdjango.transaction.waiting import wait_applied

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.backends.sqlite3.transaction import Transaction

LOCAL_APPLY_TIMEOUT_S = 0.02
"""How long a receiver waits for an entry locally before asking the leader for the commit index."""
WAIT_AGAIN_AFTER_S = 10.0
"""How long a `Receiver` stops waiting for a database that has timed out and is still behind."""
REMEMBER_APPLIED_S = 1.0
"""How long an applied index is trusted. It can decrease if the database file is rebuilt."""

_CLUSTER = "lower(hex(substr(cluster_id, 1, 6)))"
_SELECT_APPLIED = f"SELECT {_CLUSTER}, applied_index FROM main.{STATE}"  # noqa: S608
_SELECT_SCHEMA_VERSION = f"SELECT {_CLUSTER}, schema_version FROM main.{STATE}"  # noqa: S608
# Ignore the entries that change no data. Otherwise, a transaction's snapshot could seem outdated
# even though the transaction holds the write lock.
_SELECT_LAST_WRITE = (
    f"SELECT {_CLUSTER}, "  # noqa: S608
    f"max(schema_version, (SELECT ifnull(max(log_index), 0) FROM main.{CHANGES})) FROM main.{STATE}"
)


class Position(NamedTuple):
    """A point in the log of one database."""

    alias: str
    cluster: str
    """The beginning of the cluster id in hexadecimal, or an empty string if the id is unknown."""
    log_index: int

    def satisfies(self, required: Position) -> bool:
        """Return whether a reader at this position has no reason to wait for `required`."""
        is_other_cluster = bool(self.cluster) and required.cluster not in ("", self.cluster)
        return is_other_cluster or self.log_index >= required.log_index


def encode_positions(positions: list[Position]) -> str:
    """Return the positions as JSON, or an empty string if there are none."""
    return json.dumps(positions, separators=(",", ":")) if positions else ""


def decode_positions(text: str) -> list[Position]:
    """Return the positions that `encode_positions()` has encoded."""
    return [Position(*fields) for fields in json.loads(text)] if text else []


# -- Sending -----------------------------------------------------------------------------------


def other_databases(alias: str) -> list[str]:
    """Return the databases that can lag behind the database `alias`.

    Test databases never lag, and a test may only connect to the databases that it has listed.
    """
    if alias in component_overrides:
        return []
    return [other for other in replicated_aliases() if other != alias]


def used_databases(aliases: Iterable[str], current_shard: str | None = None) -> list[str]:
    """Filter out the shards that the caller has not used, to avoid connecting to every shard."""
    return [
        alias
        for alias in aliases
        if not is_shard(alias)
        or alias == current_shard
        or connections[alias].connection is not None
        or last_write_index(alias) > 0
    ]


def current_positions(aliases: Iterable[str]) -> list[Position]:
    """Return the position of the last write that this thread can see in each database.

    An unreadable database is omitted, because its errors must not prevent sending.
    """
    positions = (_query_position(alias, _SELECT_LAST_WRITE) for alias in aliases)
    return [position for position in positions if position.log_index]


def schema_position(alias: str) -> Position:
    """Return the position of the last restore or schema change that this thread can see."""
    return _query_position(alias, _SELECT_SCHEMA_VERSION)


def _query_position(alias: str, sql: str) -> Position:
    """Read a position without using Django's query log. The index is 0 if the query fails."""
    connection = connections[alias]
    with suppress(Error):
        connection.close_if_health_check_failed()
        connection.ensure_connection()
        with connection.wrap_database_errors:
            for row in replication_of(connection).capture.connection.rows(sql):
                return Position(alias, *row)
    return Position(alias, "", 0)


# -- Receiving ---------------------------------------------------------------------------------


class Receiver:
    """Waits for positions, and remembers the results so that later calls return quickly.

    Threads may share a receiver without a lock. A lost update only causes an extra query or wait.
    """

    def __init__(self) -> None:
        self._applied: dict[str, tuple[Position, float]] = {}
        """For each database, a position that this machine had reached, and when it was read."""
        self._overdue: dict[str, tuple[Position, float]] = {}
        """For each database, the last position that timed out, and when it timed out."""
        self._nonexistent: set[Position] = set()
        """The positions that turned out to be beyond the end of the log."""

    def unreached(self, positions: Iterable[Position]) -> list[Position]:
        """Return the positions that this thread's next query might not see. Don't wait."""
        return [position for position in positions if not self._has_reached(position)]

    def wait(self, positions: Iterable[Position], timeout_s: float) -> list[Position]:
        """Wait until this thread sees the positions, and return any that it still cannot see."""
        deadline = time.monotonic() + timeout_s
        return [position for position in positions if not self._wait_for(position, deadline)]

    def _has_reached(self, position: Position) -> bool:
        alias = position.alias
        if alias not in replicated_aliases() or position in self._nonexistent:
            return True
        if transaction := open_transaction(alias):
            return _snapshot_position(alias, transaction).satisfies(position)
        now = time.monotonic()
        applied, read_at = self._applied.get(alias, (position, -math.inf))
        if now - read_at > REMEMBER_APPLIED_S or not applied.satisfies(position):
            applied = _query_position(alias, _SELECT_APPLIED)
            self._applied[alias] = (applied, now)
        return applied.satisfies(position)

    def _wait_for(self, position: Position, deadline: float) -> bool:
        if self._has_reached(position):
            return True
        if not _release_snapshot(position.alias):
            return False
        if self._is_stalled(position.alias):
            return self._has_reached(position)
        with suppress(Error):  # The database file has been lost.
            if self._catch_up(position, deadline):
                return True
        self._overdue[position.alias] = (position, time.monotonic())
        return False

    def _is_stalled(self, alias: str) -> bool:
        if alias not in self._overdue:
            return False
        position, timed_out_at = self._overdue[alias]
        is_recent = time.monotonic() - timed_out_at < WAIT_AGAIN_AFTER_S
        return is_recent and not self._has_reached(position)

    def _catch_up(self, position: Position, deadline: float) -> bool:
        """Wait for the position, or for the commit index if that is lower."""
        connection = connections[position.alias]
        while not wait_applied(connection, position.log_index, LOCAL_APPLY_TIMEOUT_S):
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                return False
            with suppress(Error):  # There is no leader, or the raftnode is restarting.
                commit_index = replication_of(connection).consistency.refresh(remaining_s)
                if commit_index < position.log_index:
                    self._nonexistent.add(position)
                return True
        return True


def open_transaction(alias: str) -> Transaction | None:
    """Return this thread's open transaction on a database, if there is one."""
    connection = connections[alias]
    if connection.connection is None:
        return None
    transaction = replication_of(connection).transaction
    return transaction if transaction.is_open else None


def _snapshot_position(alias: str, transaction: Transaction) -> Position:
    state = transaction.state
    with state.mutex:
        position = _query_position(alias, _SELECT_APPLIED)
        if state.is_suspended and state.history.count:
            # The connection sees the latest data, but the transaction's results are older.
            return position._replace(log_index=state.history.snapshot.index)
        return position


def _release_snapshot(alias: str) -> bool:
    """Let this thread see new writes to a database. Return False if that is impossible.

    A transaction that has executed a statement keeps its snapshot, because a replay could make it
    fail. A transaction that holds the write lock may be blocking the applier, and must not wait.
    """
    transaction = open_transaction(alias)
    if transaction is None:
        return True
    with transaction.state.mutex:
        is_test_case = not transaction.needs_locks
        if transaction.state.history.count or transaction.lock.hold or is_test_case:
            return False
        transaction.executor.close_local()
    return True
