"""Checks that this machine's files belong to a single-member cluster when `NODES` is not set.

A member of a larger cluster must not run with settings that omit its peers and its secret.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftcore import Membership
from raftcore.state.membership import MembershipHistory
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.database_marker import recorded_database
from raftdjango.formats.data_dir.identity import cluster_ids
from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.formats.system_tables.members import read_members
from raftdjango.formats.system_tables.schema import read_state
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import StartupError
from raftdjango.node.raft.opening import open_log
from raftdjango.utils.advice import HERE, OWN_TOOLS, command

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from raftdjango.conf import Settings


def check_databases(settings: Settings, databases: Mapping[str, Path]) -> None:
    """Raise `StartupError` if a database has other members or would use another database's log.

    This function does not write anything.
    """
    for group, database in databases.items():
        _check_log_owner(settings.group_dir(group), database.resolve())
        # A new or corrupt file lists no members. `check_logs` covers that case by reading the log.
        with suppress(sqlite3.Error, UnicodeDecodeError):
            if not is_lost(database):
                with closing(connect_read_only(database)) as connection:
                    rows = read_members(connection)
                member_ids = [row.node_id for row in rows if row.role is not MemberRole.EXPECTED]
                _check_no_other_members(settings, database, member_ids)


def check_logs(settings: Settings, groups: Iterable[str]) -> None:
    """Raise `StartupError` if a group's log or peer list mentions other members.

    The caller must hold the lock on `DATA_DIR`.
    """
    for directory in map(settings.group_dir, groups):
        member_ids = _members_in_log(settings, directory) or _known_peers(directory)
        _check_no_other_members(settings, directory, member_ids)


def check_not_deleted(settings: Settings, databases: Mapping[str, Path]) -> None:
    """Raise `StartupError` instead of rebuilding a database that a developer may have deleted.

    A power failure cannot cause this error, because a database is synced before its cluster id is
    saved.
    """
    ids = cluster_ids(settings.data_dir)
    for group, database in databases.items():
        if ids.get(group) and _is_empty(database):
            raise StartupError(
                f"Database file {database} was deleted or emptied, but its Raft log is still in "
                f"{settings.data_dir}. To start over with an empty database, stop all processes "
                "that use it, and run 'raftdjango reset'. That command sets the log aside and "
                "deletes no data. To get the data back instead, "
                f"{OWN_TOOLS.instruction('manage', 'raftnode')}, which rebuilds the file if the "
                "log is complete, and stop that command once it is ready."
            )


def _is_empty(database: Path) -> bool:
    if is_lost(database):
        return True
    try:
        with closing(connect_read_only(database)) as connection:
            state = read_state(connection, any_format_version=True)
    except (sqlite3.Error, UnicodeDecodeError):
        return False  # A corrupt file is reported later, when the group is opened.
    return state is None or not state.applied_index


def _check_log_owner(directory: Path, database: Path) -> None:
    """Raise `StartupError` if the log belongs to another database file in the same directory.

    Database files in one directory share the default `DATA_DIR`, so each would receive the other's
    writes. A log that belongs to a file in a different directory is accepted, because the project
    may have been copied from there.
    """
    owner = recorded_database(directory)
    if owner is None or owner.parent != database.parent or is_lost(owner):
        return
    if not (database.exists() and owner.samefile(database)):
        raise StartupError(
            f"{directory} contains the log of {owner}, but NAME in DATABASES is now {database}. "
            "Give each database its own RAFTDJANGO['DATA_DIR']. If the new file is meant to "
            f"replace {owner.name}, move the old file elsewhere."
        )


def _members_in_log(settings: Settings, directory: Path) -> frozenset[str]:
    if not any((directory / layout.LOG_DIR).glob(layout.LOG_SEGMENTS)):
        return frozenset()
    with closing(open_log(directory)) as log:
        if not log.last_index:
            return frozenset()
        initial_membership = Membership(voters=frozenset({settings.node_id}))
        return MembershipHistory.of(log, initial_membership).current.members


def _known_peers(directory: Path) -> list[str]:
    """Return the nodes with which this node was about to form a cluster."""
    try:
        return list(json.loads((directory / layout.PEERS).read_bytes())["seen"])
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return []  # A corrupt file is reported later, when the group is opened.


def _check_no_other_members(settings: Settings, path: Path, member_ids: Iterable[str]) -> None:
    names = {member_name(member_id) for member_id in member_ids}
    if others := sorted(names - {settings.node_id}):
        raise StartupError(
            f"{path} belongs to a cluster that includes {', '.join(others)}, but this process is "
            f"node {settings.node_id} and RAFTDJANGO['NODES'] is not set. Use the cluster's "
            f"settings, and start the node with: {command('start', node=HERE)}"
        )
