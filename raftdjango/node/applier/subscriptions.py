"""Creates, renews and expires subscriptions, and deletes changes that no reader needs anymore.

Subscriptions and recorded changes are replicated like any other rows. They therefore survive
restarts and are included in snapshots, and a slow reader never prevents log compaction.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING

from raftdjango.formats.entries.rows import pack_rows
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.system_tables.events import (
    LEASE_MS,
    RETENTION_MS,
    WATCHERS,
    Position,
    find_subscription,
    read_subscriptions,
)
from raftdjango.formats.system_tables.schema import EVENT, SUBSCRIPTION

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.formats.entries import Subscribe
    from raftdjango.formats.system_tables.events import Subscription
    from raftdjango.node.applier.log_entries import LogEntry

PRUNED_ROWS_MAX = 2_000
"""Maximum number of event rows per table that are pruned at a time.

The limit may be exceeded, because the rows of a log entry are always deleted together.
"""

_CREATE_TABLES = (
    f"""CREATE TABLE IF NOT EXISTS main.{SUBSCRIPTION} (
        table_name TEXT NOT NULL,
        reader TEXT NOT NULL,
        parents BLOB NOT NULL,
        until_ms INTEGER NOT NULL,
        log_index INTEGER NOT NULL,
        number INTEGER NOT NULL,
        PRIMARY KEY (table_name, reader)) WITHOUT ROWID""",
    f"""CREATE TABLE IF NOT EXISTS main.{EVENT} (
        table_name TEXT NOT NULL,
        log_index INTEGER NOT NULL,
        last INTEGER NOT NULL,
        time_ms INTEGER NOT NULL,
        changes BLOB NOT NULL,
        PRIMARY KEY (table_name, log_index, last)) WITHOUT ROWID""",
)
_STORE_SUBSCRIPTION = f"INSERT OR REPLACE INTO main.{SUBSCRIPTION} VALUES (?, ?, ?, ?, ?, ?)"


def subscribe(
    cursor: sqlite3.Cursor, command: Subscribe, entry: LogEntry, last_change_index: int
) -> Subscription | None:
    """Create or renew a subscription, and return its previous state, if any.

    `last_change_index` is a log index after which no entry has changed the table. A new
    subscription starts directly after that index.
    """
    previous = find_subscription(cursor.connection, command.table, command.reader)
    if previous is None:
        for statement in _CREATE_TABLES:
            cursor.execute(statement)
    if previous is None or not previous.until_ms:
        position = Position(last_change_index + 1)
        parents = set(command.parents)
    else:
        position = max(previous.position, min(Position(*command.sent), Position(entry.index)))
        # Old and new versions of the project's code may specify different parent tables.
        parents = {*previous.parents, *command.parents}
    table = fold_case(command.table)
    until_ms = entry.time_ms + LEASE_MS
    cursor.execute(
        _STORE_SUBSCRIPTION,
        (table, command.reader, pack_rows(sorted(parents)), until_ms, *position),
    )
    return previous


def follow_rename(cursor: sqlite3.Cursor, old_name: str, new_name: str) -> None:
    """Copy the subscriptions and recorded changes of a renamed table to its new name.

    They are also kept under the old name, because a migration may later create a new table with
    that name.
    """
    for subscription in read_subscriptions(cursor.connection):
        if subscription.table == old_name and subscription.until_ms:
            existing = find_subscription(cursor.connection, new_name, subscription.reader)
            if (
                existing is None
                or not existing.until_ms
                or existing.position > subscription.position
            ):
                cursor.execute(_STORE_SUBSCRIPTION, subscription._replace(table=new_name))
    cursor.execute(
        f"INSERT OR IGNORE INTO main.{EVENT}"
        f" SELECT ?, log_index, last, time_ms, changes FROM main.{EVENT} WHERE table_name = ?",
        (new_name, old_name),
    )


def prune(cursor: sqlite3.Cursor, entry: LogEntry) -> bool:
    """End expired subscriptions and delete old changes. Return whether any subscription ended."""
    if not (subscriptions := read_subscriptions(cursor.connection)):
        return False
    for table, table_subscriptions in groupby(
        subscriptions, lambda subscription: subscription.table
    ):
        subscriptions_by_reader = {
            subscription.reader: subscription
            for subscription in table_subscriptions
            if subscription.until_ms >= entry.time_ms
        }
        before_ms = entry.time_ms
        watchers = subscriptions_by_reader.pop(WATCHERS, None)
        if watchers is not None:
            before_ms -= RETENTION_MS
        first_unsent_index = min(
            (subscription.log_index for subscription in subscriptions_by_reader.values()),
            default=entry.index,
        )
        _delete_changes(cursor, table, first_unsent_index, before_ms)
    # Keep the rows of expired subscriptions. If a task subscribes again, it can then be notified of
    # the missed changes.
    expire_sql = f"UPDATE main.{SUBSCRIPTION} SET until_ms = 0 WHERE until_ms BETWEEN 1 AND ? - 1"
    return cursor.execute(expire_sql, (entry.time_ms,)).rowcount > 0


def _delete_changes(cursor: sqlite3.Cursor, table: str, before_index: int, before_ms: int) -> None:
    ((last_deleted_index,),) = cursor.execute(
        f"SELECT max(log_index) FROM (SELECT log_index, time_ms FROM main.{EVENT}"
        " WHERE table_name = ? AND log_index < ? ORDER BY log_index LIMIT ?) WHERE time_ms <= ?",
        (table, before_index, PRUNED_ROWS_MAX, before_ms),
    ).fetchall()
    if last_deleted_index is None:
        return
    cursor.execute(
        f"DELETE FROM main.{EVENT} WHERE table_name = ? AND log_index <= ?",
        (table, last_deleted_index),
    )
    cursor.execute(
        f"UPDATE main.{SUBSCRIPTION} SET log_index = max(log_index, ?)"
        " WHERE table_name = ? AND reader = ?",
        (last_deleted_index + 1, table, WATCHERS),
    )
