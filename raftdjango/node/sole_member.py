"""Checks that this machine's files belong to a cluster of one, before a node starts without `NODES`.

A member of a larger cluster must not run with settings that have lost its peers and its secret.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftcore import Membership
from raftcore.state.membership import MembershipHistory
from raftdjango.client.local_database import connect_read_only
from raftdjango.data_dir import layout
from raftdjango.data_dir.database_marker import recorded_database
from raftdjango.entries import MemberRole, member_name
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import StartupError
from raftdjango.node.raft.opening import open_log
from raftdjango.system_tables.members import read_members

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings


def check_databases(settings: Settings, databases: Mapping[str, Path]) -> None:
    """Raise `StartupError` if a database has other members, or another's log. This only reads."""
    for group, database in databases.items():
        _refuse_neighbours_log(settings.group_dir(group), database.resolve())
        # A file that is new or damaged names no members. Its log does, if it has one.
        with suppress(sqlite3.Error, UnicodeDecodeError):
            if not is_lost(database):
                with closing(connect_read_only(database)) as connection:
                    rows = read_members(connection)
                ids = [row.node_id for row in rows if row.role is not MemberRole.EXPECTED]
                _refuse_others(settings, database, ids)


def check_logs(settings: Settings, groups: Iterable[str]) -> None:
    """Raise `StartupError` if a group's folder knows other members. Hold `DATA_DIR`'s lock."""
    for directory in map(settings.group_dir, groups):
        _refuse_others(
            settings, directory, _members_in_log(settings, directory) or _peers_met(directory)
        )


def _refuse_neighbours_log(directory: Path, database: Path) -> None:
    """Files in one folder share the default `DATA_DIR`. Each would get the other's writes.

    A file in another folder is no obstacle, since the project may have been copied from there.
    """
    owner = recorded_database(directory)
    if owner is None or owner.parent != database.parent or is_lost(owner):
        return
    if not (database.exists() and owner.samefile(database)):
        raise StartupError(
            f"{directory} has the log of {owner}, and NAME in DATABASES is now {database}. Give each "
            f"database a RAFTDJANGO['DATA_DIR'] of its own. If the new file is to take the place "
            f"of {owner.name}, move that one away."
        )


def _members_in_log(settings: Settings, directory: Path) -> frozenset[str]:
    if not any((directory / layout.LOG_DIR).glob(layout.LOG_SEGMENTS)):
        return frozenset()
    with closing(open_log(directory)) as log:
        if not log.last_index:
            return frozenset()
        alone = Membership(voters=frozenset({settings.node_id}))
        return MembershipHistory.of(log, alone).current.members


def _peers_met(directory: Path) -> list[str]:
    """Return the nodes with which this one was about to form a cluster."""
    try:
        return list(json.loads((directory / layout.PEERS).read_bytes())["seen"])
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return []  # Opening the group refuses a damaged file.


def _refuse_others(settings: Settings, path: Path, ids: Iterable[str]) -> None:
    if others := sorted({member_name(each) for each in ids} - {settings.node_id}):
        raise StartupError(
            f"{path} belongs to a cluster with {', '.join(others)}, but this process is node "
            f"{settings.node_id} and has no RAFTDJANGO['NODES']. Give it the cluster's settings, "
            "and start the node with them: manage.py raftnode"
        )
