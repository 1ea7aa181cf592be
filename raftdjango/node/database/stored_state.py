"""Reads the state of a closed database, which may be missing or corrupt."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.formats.system_tables.members import read_members
from raftdjango.formats.system_tables.schema import AppliedState, read_state
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.database.quarantine import is_lost

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.system_tables.members import MemberRow


def read_stored_state(database: Path) -> tuple[AppliedState, tuple[MemberRow, ...]]:
    """Return the applied state and the members, or empty values if the database is unreadable."""
    with suppress(sqlite3.Error, EnvironmentFault, ValueError):
        if not is_lost(database):
            with closing(connect_read_only(database)) as connection:
                if (state := read_state(connection)) is not None:
                    return state, read_members(connection)
    return AppliedState(), ()
