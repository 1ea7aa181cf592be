"""Reads the cluster id and the stored outcomes from this machine's database file.

Each function uses its own short-lived connection, so it is independent of any transaction
that the application process has open.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import (
    database_arguments,
    get_settings,
    lists_several_nodes,
    raw_settings,
)
from raftdjango.formats.data_dir.database_marker import is_database_recorded
from raftdjango.formats.data_dir.errors import RESET_ADVICE
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.system_tables.schema import (
    project_tables_and_views,
    read_state,
    stored_outcome,
)
from raftdjango.formats.system_tables.site_tables import has_site_tables
from raftdjango.utils.advice import adopt_command, instruction
from raftdjango.utils.forks import innermost_barrier

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.entries import ApplyResult
    from raftdjango.formats.system_tables.schema import AppliedState


def connect_read_only(path: Path, *, check_same_thread: bool = True) -> sqlite3.Connection:
    """Open a read-only connection. If the file does not exist, it is not created."""
    uri = f"{path.absolute().as_uri()}?mode=ro"
    return sqlite3.connect(
        uri, uri=True, isolation_level=None, timeout=5.0, check_same_thread=check_same_thread
    )


def connect_after_recovery(path: Path) -> sqlite3.Connection:
    """Let SQLite roll back any interrupted transaction, and then open a read-only connection.

    A rollback journal says nothing about whose file this is. Even a replicated database has a
    journal while it switches to WAL mode, and a power failure can bring back a deleted journal.
    SQLite recovers from the journal on the first read, but only with a writable connection.
    """
    path = path.resolve()
    if path.with_name(f"{path.name}-journal").exists():
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=rw", uri=True)) as connection:
            connection.execute("PRAGMA schema_version").fetchall()
    return connect_read_only(path)


def local_state(path: Path) -> AppliedState | None:
    """Return the database's applied state, or None if the state is missing or unreadable."""
    if not path.exists():
        return None
    try:
        # Background threads call this whenever they connect to the raftnode. A child that is forked
        # meanwhile would inherit SQLite's global mutexes in a locked state, and hang.
        with innermost_barrier, closing(connect_read_only(path)) as connection:
            return read_state(connection, any_format_version=True)
    except sqlite3.Error:
        return None


def has_project_tables(path: Path) -> bool:
    """Return True if the database is not empty (see `has_site_tables()`), or cannot be read."""
    if not path.exists():
        return False
    try:
        with closing(connect_after_recovery(path)) as connection:
            return has_site_tables(connection)
    except (sqlite3.Error, UnicodeDecodeError):
        return True


def adoption_instructions(path: Path) -> str | None:
    """Return instructions for adopting the file, or None if it does not need to be adopted."""
    problem = adoption_problem(path)
    return f"{problem} The file was not modified. {how_to_adopt(path)}" if problem else None


def adoption_problem(path: Path) -> str | None:
    """Return the reason why the file must be adopted, or None if it does not need to be adopted.

    A file must be adopted if it contains tables but does not belong to a cluster. Raise
    `sqlite3.Error` if the file cannot be read.
    """
    if not path.exists():
        return None
    with closing(connect_after_recovery(path)) as connection:
        state = read_state(connection, any_format_version=True)
        tables = project_tables_and_views(connection)
    if not tables or (state is not None and state.applied_index):
        return None
    table_names = ", ".join(sorted(tables)[:5])
    if len(tables) > 5:
        table_names += ", ..."
    return f"Database file {path} contains tables ({table_names}) but does not belong to a cluster."


def how_to_adopt(path: Path) -> str:
    """Return the steps that import the file into the cluster."""
    if _was_replaced_in_development(path):
        return RESET_ADVICE
    database = database_arguments(path)
    if not lists_several_nodes():
        adopt = instruction("adopt", *database)
        return (
            f"Stop all processes that use the file, and then {adopt} to import it into the "
            f"cluster. The original is kept as {path.name}.before."
        )
    adopt_renamed = adopt_command(*database, f"{path}.before")
    return (
        f"Stop all processes that use the file, and rename it, for example to {path.name}.before. "
        f"If {path.name}-wal exists, rename it to {path.name}.before-wal, because it contains the "
        "most recent writes. Then start the raftnodes. If the cluster already has the site's "
        "data, this machine will download it, and you must not import the file. Otherwise, import "
        f"the file into the cluster with: {adopt_renamed}"
    )


def _was_replaced_in_development(path: Path) -> bool:
    try:
        data_dir = get_settings().data_dir
        is_development = not raw_settings().get("NODES") and not is_replica(data_dir)
        return is_development and is_database_recorded(data_dir, path)
    except (ImproperlyConfigured, OSError):
        return False


def local_outcome(path: Path, proposal_id: bytes) -> tuple[ApplyResult | None, AppliedState | None]:
    """Return a proposal's stored apply result and the applied state, from the same snapshot."""
    with closing(connect_read_only(path)) as connection:
        connection.execute("BEGIN")
        outcome = stored_outcome(connection, proposal_id)
        state = read_state(connection, any_format_version=True)
        connection.execute("ROLLBACK")
    apply_result = outcome[0] if outcome else None
    return apply_result, state
