"""Reads the cluster id and the stored outcomes from this machine's database file.

Each function opens a read-only connection of its own and closes it at once, so that it is
independent of the worker's transaction.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.conf import lists_several_nodes, raftctl
from raftdjango.system_tables.schema import project_tables_and_views, read_state, stored_outcome

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.entries import ApplyResult
    from raftdjango.system_tables.schema import AppliedState


def connect_read_only(path: Path) -> sqlite3.Connection:
    """Open a connection that cannot write, and does not create a missing file."""
    uri = f"{path.absolute().as_uri()}?mode=ro"
    return sqlite3.connect(uri, uri=True, isolation_level=None, timeout=5.0)


def local_state(path: Path) -> AppliedState | None:
    """Return the database's applied state, or None if it is missing, unreadable or has none."""
    if not path.exists():
        return None
    try:
        with closing(connect_read_only(path)) as connection:
            return read_state(connection, any_format_version=True)
    except sqlite3.Error:
        return None


def has_project_tables(path: Path) -> bool:
    """Return whether the database has tables of the project. One that cannot be read may have."""
    if not path.exists():
        return False
    try:
        with closing(connect_read_only(path)) as connection:
            return bool(project_tables_and_views(connection))
    except (sqlite3.Error, UnicodeDecodeError):
        return True


def not_adopted(path: Path) -> str:
    """Return instructions if the file has tables but belongs to no cluster, or an empty string.

    Raise `sqlite3.Error` if the file cannot be read.
    """
    if not path.exists():
        return ""
    try:
        with closing(connect_read_only(path)) as connection:
            state = read_state(connection, any_format_version=True)
            tables = project_tables_and_views(connection)
    except sqlite3.OperationalError as error:
        # Only an ordinary file has a rollback journal. A killed `raftctl adopt` may leave one.
        if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_READONLY_ROLLBACK:
            raise
        return (
            f"Database file {path} has an unfinished transaction and belongs to no cluster; "
            f"nothing was changed in it. {_how_to_adopt(path)}"
        )
    if not tables or (state is not None and state.applied_index):
        return ""
    shown = ", ".join(sorted(tables)[:5]) + (", ..." if len(tables) > 5 else "")
    return (
        f"Database file {path} holds tables ({shown}) but belongs to no cluster; nothing was "
        f"changed in it. {_how_to_adopt(path)}"
    )


def _how_to_adopt(path: Path) -> str:
    if not lists_several_nodes():
        return (
            f"Stop what uses it, and make it the cluster's: {raftctl('adopt', path)}. That keeps the "
            f"original as {path.name}.before."
        )
    return (
        f"Stop what uses it. Move it away, for instance to {path.name}.before, and if there is a "
        f"{path.name}-wal, which has its last writes, that to {path.name}.before-wal. Start the "
        f"raftnodes, and make it the cluster's: {raftctl('adopt', path)} {path}.before"
    )


def local_outcome(path: Path, proposal_id: bytes) -> tuple[ApplyResult | None, AppliedState | None]:
    """Return a proposal's stored verdict and the applied state, both from one snapshot."""
    with closing(connect_read_only(path)) as connection:
        connection.execute("BEGIN")
        found = stored_outcome(connection, proposal_id)
        state = read_state(connection, any_format_version=True)
        connection.execute("ROLLBACK")
    return (found[0] if found else None), state
