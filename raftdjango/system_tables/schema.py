"""Names, creates and reads the system tables, which raftdjango keeps in a replicated database.

Only the applier changes them. They hold nothing that is specific to one node, because databases
must be equal row for row at the same applied index.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.entries import FORMAT_VERSION, ApplyResult, decode_apply_result
from raftdjango.entries.immutable import immutable
from raftdjango.sql.schema import fetch_all, fold_case, has_table, names
from raftdjango.system_tables.errors import EnvironmentFault

if TYPE_CHECKING:
    import sqlite3

PREFIX = "raftdjango_"
STATE = "raftdjango_state"
OUTCOME = "raftdjango_outcome"
MEMBER = "raftdjango_member"
KEY = "raftdjango_key"
LOCK = "raftdjango_lock"
LEVEL_ROW = "level"
"""The row of `LOCK` whose `until_ms` holds the cluster's level. Without it the level is 1.

The level has no table of its own, because workers of level 1 may still read a database that has
just reached level 2.
"""
CHANGES = "raftdjango_changes"
STAGED = "raftdjango_staged"
"""The first large insert creates this table."""
SUBSCRIPTION = "raftdjango_subscription"
EVENT = "raftdjango_event"
"""The first subscription creates these two tables."""
TABLES = (STATE, OUTCOME, MEMBER, KEY, LOCK, CHANGES, STAGED, SUBSCRIPTION, EVENT)

FORMAT = 2
"""The version of these tables. Only a log entry may change it, so that all nodes change together.
"""

OUTCOME_GRACE_MS = 120_000
"""How long an outcome is kept after its proposal expires, for late duplicates and `resolve()`."""

_SCHEMA = (
    f"""CREATE TABLE {STATE} (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        format INTEGER NOT NULL,
        applied_index INTEGER NOT NULL,
        applied_term INTEGER NOT NULL,
        time_ms INTEGER NOT NULL,
        schema_version INTEGER NOT NULL,
        cluster_id BLOB,
        group_name TEXT)""",
    f"""CREATE TABLE {OUTCOME} (
        proposal_id BLOB NOT NULL PRIMARY KEY,
        expires_at_ms INTEGER NOT NULL,
        log_index INTEGER NOT NULL,
        verdict BLOB NOT NULL) WITHOUT ROWID""",
    f"CREATE INDEX {OUTCOME}_expires ON {OUTCOME} (expires_at_ms)",
    f"""CREATE TABLE {MEMBER} (
        node_id TEXT NOT NULL PRIMARY KEY,
        url TEXT NOT NULL,
        incarnation BLOB)""",
    f"CREATE TABLE {KEY} (table_name TEXT NOT NULL PRIMARY KEY, next_key INTEGER NOT NULL)",
    f"""CREATE TABLE {LOCK} (
        name TEXT NOT NULL PRIMARY KEY,
        holder BLOB NOT NULL,
        until_ms INTEGER NOT NULL)""",
    f"""CREATE TABLE {CHANGES} (
        name TEXT NOT NULL PRIMARY KEY,
        log_index INTEGER NOT NULL) WITHOUT ROWID""",
    f"INSERT INTO {STATE} VALUES (1, {FORMAT}, 0, 0, 0, 0, NULL, NULL)",
)


@immutable
class AppliedState:
    """The position in the log that a database has reached, and the cluster that it belongs to."""

    applied_index: int = 0
    applied_term: int = 0
    time_ms: int = 0
    """The cluster time of the last applied entry."""
    schema_version: int = 0
    """The log index of the last applied entry with SQL that every node executes, such as DDL."""
    cluster_id: bytes | None = None
    group_name: str | None = None
    level: int = 1


def has_system_tables(connection: sqlite3.Connection) -> bool:
    """Return whether the system tables have been created."""
    return has_table(connection, STATE)


def existing_system_tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the system tables that exist."""
    return [name for name in TABLES if has_table(connection, name)]


def reserved_names_in_use(connection: sqlite3.Connection) -> list[str]:
    """Return the names of objects that use the reserved prefix but are not raftdjango's."""
    known = {*TABLES, f"{OUTCOME}_expires"}
    return [
        name
        for name in names(connection)
        if fold_case(name).startswith(PREFIX) and name not in known
    ]


def create_tables(connection: sqlite3.Connection) -> None:
    """Create the system tables, inside the caller's transaction."""
    for statement in _SCHEMA:
        connection.execute(statement)


def read_state(connection: sqlite3.Connection, *, any_level: bool = False) -> AppliedState | None:
    """Return the applied state, or None if the database has no system tables.

    Raise `EnvironmentFault` if they are damaged, or of a format or level that this release lacks.
    Workers accept `any_level`: they apply no entries, and are upgraded after their raftnode.
    """
    if not has_system_tables(connection):
        return None
    rows = fetch_all(
        connection,
        "SELECT format, applied_index, applied_term, time_ms, "
        "schema_version, cluster_id, group_name,"
        f" ifnull((SELECT until_ms FROM main.{LOCK} WHERE name = '{LEVEL_ROW}'), 1)"
        f" FROM main.{STATE} WHERE id = 1",
    )
    if not rows:
        raise EnvironmentFault(f"The table {STATE} has lost its row: the database is damaged.")
    table_format, *values = rows[0]
    if table_format < FORMAT:
        raise EnvironmentFault(
            f"The database's {PREFIX}* tables have format "
            f"{table_format}, of a version of raftdjango "
            f"before its first release, and this version knows format {FORMAT} alone. Begin with a "
            "new database (load what dumpdata of the old version gives)."
        )
    if table_format != FORMAT:
        raise EnvironmentFault(
            f"The database's {PREFIX}* tables have format {table_format}, and this version of "
            f"raftdjango knows format {FORMAT}. Upgrade this node."
        )
    state = AppliedState(*values)
    if state.level > FORMAT_VERSION and not any_level:
        raise EnvironmentFault(
            f"The database is of level {state.level}, and this version of "
            f"raftdjango knows level {FORMAT_VERSION}. "
            "Upgrade this node."
        )
    return state


def write_state(cursor: sqlite3.Cursor, state: AppliedState) -> None:
    """Store the log position and the schema version. The cluster's id and level are not written."""
    cursor.execute(
        f"UPDATE main.{STATE} SET applied_index = ?, applied_term = ?, time_ms = ?,"
        " schema_version = ? WHERE id = 1",
        (state.applied_index, state.applied_term, state.time_ms, state.schema_version),
    )


def stored_outcome(
    connection: sqlite3.Connection, proposal_id: bytes
) -> tuple[ApplyResult, int] | None:
    """Return a proposal's verdict and log index, or None if it is unknown or was pruned."""
    sql = f"SELECT verdict, log_index FROM main.{OUTCOME} WHERE proposal_id = ?"
    rows = fetch_all(connection, sql, (proposal_id,))
    return (decode_apply_result(rows[0][0]), rows[0][1]) if rows else None


def last_proposal(connection: sqlite3.Connection) -> tuple[int, bytes]:
    """Return the log index and the proposal id of the last stored outcome, or else 0 and b""."""
    sql = f"SELECT log_index, proposal_id FROM main.{OUTCOME} ORDER BY log_index DESC LIMIT 1"
    rows = fetch_all(connection, sql)
    return (rows[0][0], bytes(rows[0][1])) if rows else (0, b"")


def project_tables_and_views(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the project's tables and views."""
    return [name for name in names(connection, "table", "view") if is_project_name(name)]


def is_project_name(name: str) -> bool:
    """Return whether a name is reserved neither for SQLite nor for the system tables."""
    return not fold_case(name).startswith(("sqlite_", PREFIX))
