"""Checks at start that settings, database file, identity and log belong together.

A database that is behind the end of the log is fine: the node applies the rest. If the database is
missing or ends before the log begins, another member's snapshot replaces it. A database that is
ahead of the log shows that the log has lost entries. One that belongs to another cluster, or to a
data directory that is new, is refused: only the operator knows which is misplaced.
"""

from __future__ import annotations

import os
import sqlite3
from typing import TYPE_CHECKING

from raftdjango.client.local_database import not_adopted
from raftdjango.conf import raftctl
from raftdjango.data_dir import layout
from raftdjango.data_dir.database_lock import lock_path
from raftdjango.data_dir.replica_marker import check_not_replica
from raftdjango.fileio.durable import sync_database, write_atomically
from raftdjango.fileio.permissions import current_user_name, first_inaccessible, inaccessible_reason
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.errors import DatabaseIncomplete, LogLost, StartupError
from raftdjango.node.link.http.address import check_address
from raftdjango.node.link.http.tls import ServerCertificate
from raftdjango.sql.integrity import may_be_corruption

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from raftcore.storage.protocol import LogReader
    from raftdjango.conf import Settings
    from raftdjango.data_dir.identity import Identity
    from raftdjango.system_tables.schema import AppliedState


def check_before_writing(settings: Settings, databases: Mapping[str, Path]) -> None:
    """Run the checks that write nothing, and raise `StartupError` if one fails."""
    check_not_replica(settings.data_dir)
    check_address(settings)
    if settings.speaks_tls:
        # Refuse unusable files now, before a machine that joins has become a member.
        ServerCertificate(settings)
    for name, database in databases.items():
        check_socket_path(settings.socket_path(name))
        check_rights(settings.group_dir(name), database)
        check_file(database, has_identity=(settings.group_dir(name) / layout.IDENTITY).exists())


def check_socket_path(path: Path) -> None:
    """Raise `StartupError` if the path is too long for a Unix socket."""
    size = len(os.fsencode(path))
    if size > layout.SOCKET_PATH_BYTES_MAX:
        raise StartupError(
            f"The worker socket would be {path}, which is {size} bytes long; the system "
            f"allows {layout.SOCKET_PATH_BYTES_MAX}. Set RAFTDJANGO['DATA_DIR'] to a shorter path."
        )


def check_rights(group_dir: Path, database: Path) -> None:
    """Refuse files that this user cannot use, such as those left by a first start as root."""
    log = group_dir / layout.LOG_DIR
    files = [group_dir.parent / layout.LOCK, group_dir, log, log / layout.LOG_LOCK]
    files += [database.with_name(database.name + end) for end in ("", "-wal", "-shm")]
    files.append(lock_path(database))
    for path in files:
        if place := first_inaccessible(path, for_creation=True):
            me = current_user_name()
            raise StartupError(
                f"{inaccessible_reason(place)} {me} has to own what the raftnode uses: all of "
                f"{group_dir.parent}, and {database} with its folder. Hand them over with chown, "
                "or start the raftnode as the user that has them."
            )


def check_file(path: Path, *, has_identity: bool = False) -> None:
    """Refuse a database file that has tables but was never adopted by a cluster.

    If this node `has_identity`, it may be a member, which can heal a damaged file.
    """
    if not path.parent.is_dir():
        raise StartupError(
            f"The folder of database file {path} does not exist. Make it, or correct "
            "NAME in DATABASES."
        )
    try:
        # SQLite would delete the `-wal` beside an empty file.
        problem = "" if is_lost(path) else not_adopted(path)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if has_identity and may_be_corruption(error):
            return
        raise StartupError(f"Database file {path} cannot be read: {error}.") from error
    if problem:
        raise StartupError(problem)


def check_owner(path: Path, state: AppliedState, identity: Identity, group_dir: Path) -> None:
    """Refuse a database of another group or cluster."""
    if state.group_name and state.group_name != identity.group:
        raise StartupError(
            f"Database file {path} belongs to group {state.group_name!r}, and {group_dir} to group "
            f"{identity.group!r}. Correct NAME or OPTIONS['raft']['group'] in DATABASES."
        )
    if identity.cluster_id and state.cluster_id and identity.cluster_id != state.cluster_id:
        raise StartupError(
            f"Database file {path} belongs to cluster {state.cluster_id.hex()}, and {group_dir} to "
            f"cluster {identity.cluster_id.hex()}. Correct NAME in DATABASES or "
            "RAFTDJANGO['DATA_DIR']."
        )


def check_state(
    path: Path, state: AppliedState, identity: Identity, log: LogReader, group_dir: Path
) -> None:
    """Refuse a database that does not fit the identity and the log in the data directory."""
    check_owner(path, state, identity, group_dir)
    stop_index = _read_stop_index(group_dir)
    if 0 < state.applied_index < stop_index:
        raise StartupError(
            f"Database file {path} shows entry {state.applied_index}, and showed entry "
            f"{stop_index} when this node was stopped: an older copy was put in its place. To "
            "make that copy the state of the cluster, move it away, start the raftnodes, and "
            f"say: {raftctl('restore', identity.group)} FILE. If only this machine's database was lost, "
            "remove the copy: the node makes another from the log or takes another node's. To "
            f"have the log applied to the copy, remove {group_dir / layout.STOP_INDEX}."
        )
    if state.applied_index < (index_min := log.first_index - 1):
        # The file has to be replaced now, so an older one in its place is no mistake.
        forget_stop_index(group_dir)
        raise DatabaseIncomplete(
            f"Database file {path} is applied up to index {state.applied_index}, and the log "
            f"begins at {log.first_index}: what was between them is gone. Put a copy of this file "
            f"there that was made at index {index_min} or later, and start again: the log has the "
            f"rest. If there is only a file of raftctl backup, move this file and {group_dir} "
            f"away, start again, and run: {raftctl('adopt', identity.group)} FILE. If the cluster has other "
            "members, just add them to RAFTDJANGO['NODES']: this node then copies their database.",
            index_min,
        )
    index = state.applied_index
    if index > log.last_index and not identity.cluster_id:
        raise StartupError(
            f"Database file {path} is applied up to index {index}, beyond the end of the log at "
            f"{log.last_index}: {group_dir} is new, so the log was lost or DATA_DIR points "
            "elsewhere. Bring the log back. If it is gone for good and no other machine has the "
            "data, go on from this file: manage.py raftctl recover. If other members have it, "
            f"move {path} and {group_dir} away and start with: manage.py raftnode --join. If "
            "the file was only copied along from another machine, such as from development, move "
            "both away and start again."
        )
    if index > log.last_index:
        raise LogLost(
            f"its log was restored from an older copy, or lost its end (it ends at entry "
            f"{log.last_index}, and the database has applied entry {index})",
            group_dir,
        )
    if index >= log.first_index and log.term(index) != state.applied_term:
        raise LogLost(
            f"its log was restored from an older copy (it has entry {index} in term "
            f"{log.term(index)}, and the database has applied one of term {state.applied_term})",
            group_dir,
        )
    # A database with lost writes may be just as far as the copy that was about to replace it.
    base = log.snapshot if index == log.first_index - 1 == log.last_index else None
    if base and (base.term, base.time_ms) != (state.applied_term, state.time_ms):
        raise LogLost(f"its log goes on from another entry {index} than its database", group_dir)


def save_stop_index(path: Path, group_dir: Path, index: int) -> None:
    """Save the applied index at a clean stop, so that the next start notices an older database."""
    sync_database(path)
    write_atomically(group_dir / layout.STOP_INDEX, f"{index}\n")


def forget_stop_index(group_dir: Path) -> None:
    """Remove the saved index, because another database is about to replace this one."""
    (group_dir / layout.STOP_INDEX).unlink(missing_ok=True)


def _read_stop_index(group_dir: Path) -> int:
    try:
        return int((group_dir / layout.STOP_INDEX).read_text(encoding="ascii"))
    except (OSError, ValueError):
        return 0
