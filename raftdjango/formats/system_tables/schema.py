"""Define, create and read the system tables that raftdjango keeps in a replicated database.

Only the applier modifies these tables. They contain no node-specific data, because all databases
must have identical rows at the same applied index.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.entries import FORMAT_VERSION, ApplyResult, decode_apply_result
from raftdjango.formats.entries.immutable import immutable
from raftdjango.formats.sql.schema import fetch_all, fold_case, has_table, names
from raftdjango.formats.system_tables.errors import EnvironmentFault

if TYPE_CHECKING:
    import sqlite3

PREFIX = "raftdjango_"
STATE = "raftdjango_state"
OUTCOME = "raftdjango_outcome"
MEMBER = "raftdjango_member"
KEY = "raftdjango_key"
LOCK = "raftdjango_lock"
FORMAT_VERSION_ROW = "level"
"""The name of the row in `LOCK` whose `until_ms` column stores the cluster's format version.

If the row is missing, the format version is 1. The version does not have its own table because
application processes that support only version 1 may still be reading a database that has just been
upgraded to version 2.
"""
CHANGES = "raftdjango_changes"
STAGED = "raftdjango_staged"
"""The table of staged rows, which is created by the first large insert."""
SUBSCRIPTION = "raftdjango_subscription"
EVENT = "raftdjango_event"
"""The `SUBSCRIPTION` and `EVENT` tables are created by the first subscription."""
TABLES = (STATE, OUTCOME, MEMBER, KEY, LOCK, CHANGES, STAGED, SUBSCRIPTION, EVENT)

TABLES_FORMAT = 2
"""The version of the system tables' layout.

Only a log entry may change the layout, so that all nodes switch at the same log index.
"""

OUTCOME_GRACE_MS = 120_000
"""How long an outcome is retained after its proposal expires.

The outcome is still needed to detect late duplicates and to answer `resolve()` calls.
"""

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
    f"INSERT INTO {STATE} VALUES (1, {TABLES_FORMAT}, 0, 0, 0, 0, NULL, NULL)",
)


@immutable
class AppliedState:
    """A database's log position and the cluster to which the database belongs."""

    applied_index: int = 0
    applied_term: int = 0
    time_ms: int = 0
    """The cluster time of the last applied entry."""
    schema_version: int = 0
    """The index of the last applied entry that contained SQL statements, such as DDL."""
    cluster_id: bytes | None = None
    group_name: str | None = None
    format_version: int = 1


def has_system_tables(connection: sqlite3.Connection) -> bool:
    """Return whether the system tables have been created."""
    return has_table(connection, STATE)


def existing_system_tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the system tables that exist."""
    return [name for name in TABLES if has_table(connection, name)]


def reserved_names_in_use(connection: sqlite3.Connection) -> list[str]:
    """Return the names of objects that use the reserved prefix but do not belong to raftdjango."""
    own_names = {*TABLES, f"{OUTCOME}_expires"}
    return [
        name
        for name in names(connection)
        if fold_case(name).startswith(PREFIX) and name not in own_names
    ]


def create_tables(connection: sqlite3.Connection) -> None:
    """Create the system tables within the caller's transaction."""
    for statement in _SCHEMA:
        connection.execute(statement)


def read_state(
    connection: sqlite3.Connection, *, any_format_version: bool = False
) -> AppliedState | None:
    """Return the applied state, or None if the database has no system tables.

    Raise `EnvironmentFault` if the tables are corrupt, or if this release does not support their
    layout or the database's format version. Application processes pass `any_format_version` to skip
    the format version check, because they do not apply entries and are upgraded after their
    raftnode.
    """
    if not has_system_tables(connection):
        return None
    rows = fetch_all(
        connection,
        "SELECT format, applied_index, applied_term, time_ms, "
        "schema_version, cluster_id, group_name,"
        f" ifnull((SELECT until_ms FROM main.{LOCK} WHERE name = '{FORMAT_VERSION_ROW}'), 1)"
        f" FROM main.{STATE} WHERE id = 1",
    )
    if not rows:
        raise EnvironmentFault(f"The database is corrupt: the row in table {STATE} is missing.")
    table_format, *values = rows[0]
    if table_format < TABLES_FORMAT:
        raise EnvironmentFault(
            f"The database's {PREFIX}* tables use format {table_format}, which predates the first "
            f"release of raftdjango. This release supports only format {TABLES_FORMAT}. Run "
            "dumpdata with the old version to export the data, and load it into a new database."
        )
    if table_format != TABLES_FORMAT:
        raise EnvironmentFault(
            f"The database's {PREFIX}* tables use format {table_format}, but this release of "
            f"raftdjango supports only format {TABLES_FORMAT}. Upgrade this node."
        )
    state = AppliedState(*values)
    if state.format_version > FORMAT_VERSION and not any_format_version:
        raise EnvironmentFault(
            f"The database uses format version {state.format_version}, but this release of "
            f"raftdjango supports only versions up to {FORMAT_VERSION}. Upgrade this node."
        )
    return state


def write_state(cursor: sqlite3.Cursor, state: AppliedState) -> None:
    """Store the log position and schema version, but not the cluster id or the format version."""
    cursor.execute(
        f"UPDATE main.{STATE} SET applied_index = ?, applied_term = ?, time_ms = ?,"
        " schema_version = ? WHERE id = 1",
        (state.applied_index, state.applied_term, state.time_ms, state.schema_version),
    )


def stored_outcome(
    connection: sqlite3.Connection, proposal_id: bytes
) -> tuple[ApplyResult, int] | None:
    """Return a proposal's apply result and log index, or None if it is unknown or was pruned."""
    sql = f"SELECT verdict, log_index FROM main.{OUTCOME} WHERE proposal_id = ?"
    rows = fetch_all(connection, sql, (proposal_id,))
    return (decode_apply_result(rows[0][0]), rows[0][1]) if rows else None


def last_proposal(connection: sqlite3.Connection) -> tuple[int, bytes]:
    """Return the log index and proposal id of the last stored outcome, or (0, b"") if none."""
    sql = f"SELECT log_index, proposal_id FROM main.{OUTCOME} ORDER BY log_index DESC LIMIT 1"
    rows = fetch_all(connection, sql)
    return (rows[0][0], bytes(rows[0][1])) if rows else (0, b"")


def project_tables_and_views(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the project's tables and views."""
    return [name for name in names(connection, "table", "view") if is_project_name(name)]


def is_project_name(name: str) -> bool:
    """Return whether a name is outside the namespaces reserved for SQLite and system tables."""
    return not fold_case(name).startswith(("sqlite_", PREFIX))
